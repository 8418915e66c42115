"""An unchanged Django project in one module, with django-celery-beat and django-celery-results."""

import os

import django
from celery import Celery
from django.conf import settings
from django.core.management import call_command
from events import record

os.environ["DJANGO_SETTINGS_MODULE"] = __name__  # which turns on Celery's support for Django
settings.configure(
    INSTALLED_APPS=["django_celery_beat", "django_celery_results"],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": "site.db",
            "OPTIONS": {"timeout": 60, "transaction_mode": "IMMEDIATE"},
        }
    },
    TIME_ZONE="UTC",
    CELERY_BROKER_URL=os.environ["OLD_BROKER_URL"],
    CELERY_RESULT_BACKEND="django-db",
    CELERY_RESULT_EXTENDED=True,
    CELERY_BEAT_SCHEDULE={"in settings": {"task": "tick", "schedule": 1, "args": ["settings"]}},
)
django.setup()

from django_celery_beat.models import IntervalSchedule, PeriodicTask  # noqa: E402
from django_celery_results.models import TaskResult  # noqa: E402

app = Celery("with_packages")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task(name="tick")
def tick(source):
    record("tick", source=source)


@app.task(name="divide")
def divide(left, right):
    return left / right


@app.task(name="total")
def total(numbers):
    return sum(numbers)


def migrate():
    call_command("migrate", verbosity=0)


def add_periodic_task():
    interval = IntervalSchedule.objects.create(every=1, period="seconds")
    PeriodicTask.objects.create(name="in admin", task="tick", args='["admin"]', interval=interval)


def row_of(task_id):
    row = TaskResult.objects.get(task_id=task_id)
    return [row.task_name, row.status, row.task_args]
