from django.db import connection
from events import record
from proj.celery import app

from buquet.contrib.django import tasks


@app.task
def add(left, right):
    with connection.cursor() as cursor:
        cursor.execute("SELECT %s + %s", [left, right])
        return cursor.fetchone()[0]


@app.task
def send_code(address, *, code):
    record("code sent", address=address, code=code)


@app.task
def count_stock(place):
    record("stock counted", place=place)


@tasks.task
def add_natively(left: int, right: int) -> str:
    """Call a Celery task from one of buquet's own, and return the id of its result."""
    record("added natively")
    return add.delay(left, right).id
