"""The small site on Django: `application`, `asgi`, and `manage.py` when it is run."""

from common import Shop
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.management import execute_from_command_line
from django.core.wsgi import get_wsgi_application
from django.db import transaction
from django.http import HttpResponse
from django.urls import path

settings.configure(
    ROOT_URLCONF=__name__,
    SECRET_KEY="for tests",
    ALLOWED_HOSTS=["127.0.0.1"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=[
        "buquet.contrib.django",
        "django.contrib.admin",  # django-tasks imports it, and gevent's patch then wakes its site
        "django.contrib.auth",
        "django.contrib.contenttypes",
    ],
    WSGI_APPLICATION=f"{__name__}.application",
)
application, asgi = get_wsgi_application(), get_asgi_application()

from buquet.contrib.django import get_queue, submit_on_commit, tasks  # noqa: E402 -- after setup

shop = Shop(tasks, get_queue())


@transaction.atomic
def import_rows(_, rows):
    ids = [submit_on_commit(shop.note.prepare(str(row))) for row in range(rows)]
    return HttpResponse(" ".join(ids))


urlpatterns = [
    path("import/<int:rows>", import_rows),
    path("<key>/<int:ttl>", lambda _, key, ttl: HttpResponse(shop.answer(key, ttl))),
]

if __name__ == "__main__":
    execute_from_command_line()
