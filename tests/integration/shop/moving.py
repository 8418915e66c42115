"""A Django site with an outbox and most features: `manage.py`, or with `traffic`, its visitors."""

import os
import signal
import sys
import threading
from datetime import timedelta
from itertools import count
from pathlib import Path

import django
from django.conf import settings
from django.core.management import execute_from_command_line
from django.db import transaction

from buquet import Limit

settings.configure(
    INSTALLED_APPS=["buquet.contrib.django"],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": "site.db",
            "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 60},
        }
    },
)
django.setup()

from buquet.contrib.django import submit_on_commit, tasks  # noqa: E402 -- it needs the settings


def note(name, line):
    with Path(name).open("a") as file:
        file.write(f"{line}\n")


@tasks.task("work", limit=Limit("printer", concurrency=2, rate="50/s"))
def work(context, text=""):
    note("runs", context.task.id)
    return text


@tasks.periodic(every=timedelta(seconds=5), catch_up="all")
@tasks.task("tick")
def tick(context):
    note("ticks", context.task.available_at.timestamp())


def traffic():
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    for number in count():
        with transaction.atomic():
            first = submit_on_commit(work.using(delay=number % 5).prepare("x" * 70_000))
            then = submit_on_commit(work.using(depends_on=first, ttl=3600).prepare())
        late = work.using(ttl=0.001).submit().id
        charge = work.using(idempotency_key=f"charge {number % 3}").submit().id
        for task_id in (first, then, late, charge):
            note("answered", task_id)
        if stop.wait(0.3):
            break
    with transaction.atomic():  # dies after its commit, so the row stays in the outbox
        transaction.on_commit(lambda: os._exit(0))
        note("answered", submit_on_commit(work.prepare()))


if __name__ == "__main__":
    traffic() if sys.argv[1] == "traffic" else execute_from_command_line()
