"""A Django site with ATOMIC_REQUESTS that only lists buquet's app. Run it as its `manage.py`."""

import os
import time

from django.conf import settings
from django.core.management import execute_from_command_line
from django.core.wsgi import get_wsgi_application
from django.db import connection, transaction
from django.http import HttpResponse, JsonResponse
from django.urls import path

settings.configure(
    ROOT_URLCONF=__name__,
    SECRET_KEY="for tests",
    ALLOWED_HOSTS=["127.0.0.1"],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "ATOMIC_REQUESTS": True,
            "NAME": "postgres",
        }
    },
    INSTALLED_APPS=["buquet.contrib.django"],
)
application = get_wsgi_application()

from buquet.contrib.django import tasks  # noqa: E402 -- after setup


@tasks.task("check")
def check(order, kind):
    """Return whether the order is committed."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1 FROM orders WHERE number = %s", [order])
        return bool(cursor.fetchall())


def place_order(_, order, ending):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO orders VALUES (%s)", [order])
    if ending == "kill":
        transaction.on_commit(lambda: os.kill(os.getpid(), 9))
    elif ending == "callback":
        transaction.on_commit(lambda: 1 / 0)
    plain = check.submit(order, "plain")
    check.using(unique=True).submit(order, "unique")
    check.using(order_key="orders").submit(order, "ordered")
    check.using(depends_on=plain).submit(order, "dependent")
    check.submit_many([{"order": order, "kind": kind} for kind in ("first", "second")])
    with transaction.atomic():
        check.submit(order, "savepoint")
        transaction.set_rollback(True)
    time.sleep(0.05)  # a worker could run the tasks meanwhile
    transaction.set_rollback(ending == "rollback")
    return HttpResponse()


def export(_, order):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO orders VALUES (%s)", [order])
    keys = {"plain": {}, "unique": {"unique": True}, "ordered": {"order_key": "exports"}}
    keys["idempotent"] = {"idempotency_key": f"export {order}"}
    ids = {kind: check.using(**key).submit(order, kind).id for kind, key in keys.items()}
    ids["dependent"] = check.using(depends_on=list(ids.values())).submit(order, "dependent").id
    return JsonResponse(ids)


urlpatterns = [path("<int:order>/export", export), path("<int:order>/<ending>", place_order)]

if __name__ == "__main__":
    execute_from_command_line()
