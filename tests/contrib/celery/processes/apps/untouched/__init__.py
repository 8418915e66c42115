"""A Django project that knows nothing of buquet. Its database is in the variable SITE_DATABASE."""

import os

import django
from celery import Celery, signals
from django.db import connection
from events import record

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "untouched.settings")

app = Celery("untouched", broker=os.environ["OLD_BROKER_URL"])
app.conf.result_backend = os.environ.get("RESULT_BACKEND")
django.setup()


@app.task
def add(left, right):
    return left + right


@signals.task_revoked.connect
def record_revocation(request, **_):
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")
    record("revoked", id=request.id)
