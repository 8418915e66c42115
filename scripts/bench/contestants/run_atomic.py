"""Times transactions that submit tasks: `run_atomic.py APP DATABASE_URL STORE_URL`.

For each line with two numbers, it runs that many transactions of that many submits, and prints
their median time and their mean CPU time in milliseconds.
"""

import sys
from collections.abc import Callable
from statistics import median
from time import perf_counter, process_time
from typing import Any
from urllib.parse import urlsplit

lazy import django
lazy import sqlalchemy as sa
lazy from django.conf import settings
lazy from django.core.management import call_command
lazy from django.db import connection, transaction
lazy from django.tasks import task as django_task
lazy from procrastinate.contrib.django import app as procrastinate
lazy from sqlalchemy.orm import Session

lazy import buquet
lazy from buquet.contrib.django import get_queue
lazy from buquet.contrib.sqlalchemy import Outbox, submit_on_commit

Commit = Callable[[int], None]


def job(number: int) -> None:
    """Do nothing."""


def in_django(submit: Callable[..., object]) -> Commit:
    """Return a function that submits some tasks in `atomic`."""

    def commit(calls: int) -> None:
        with transaction.atomic():
            for number in range(calls):
                submit(number=number)

    return commit


def set_up_django(installed_app: str, database_url: str, **more: Any) -> None:
    """Configure and migrate a project with one app."""
    url = urlsplit(database_url)
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": url.path[1:]}
    if url.scheme == "postgresql":
        server = {"HOST": url.hostname, "PORT": url.port, "USER": url.username}
        database |= {"ENGINE": "django.db.backends.postgresql", **server}
    settings.configure(INSTALLED_APPS=[installed_app], DATABASES={"default": database}, **more)
    django.setup()
    call_command("migrate", verbosity=0)


def insert_row(number: int) -> None:
    """Do the least that stores a task: add one row to a table without an index."""
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO jobs VALUES (%s)", [number])


def start(app: str, database_url: str, store_url: str) -> Commit:
    """Set up an app, and return its function that commits some tasks."""
    if app == "floor":
        set_up_django("django.contrib.contenttypes", database_url)
        with connection.cursor() as cursor:
            cursor.execute("CREATE TABLE jobs (number integer)")
        return in_django(insert_row)
    if app == "django-tasks-db":
        tasks: dict[str, Any] = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}
        set_up_django("django_tasks_db", database_url, TASKS=tasks)
        declared = globals()["job"] = django_task(job)  # it looks a task up by the function's name
        return in_django(declared.enqueue)
    if app == "procrastinate":
        set_up_django("procrastinate.contrib.django", database_url)
        return in_django(procrastinate.task(name="job")(job).defer)
    registry = buquet.Registry()
    task = registry.task("job")(job)
    if app == "Django":
        backend = "buquet.contrib.django.backend.BuquetBackend"
        tasks = {"default": {"BACKEND": backend, "OPTIONS": {"url": store_url}}}
        set_up_django("buquet.contrib.django", database_url, TASKS=tasks)
        registry.bind(get_queue())
        return in_django(task.submit)
    queue = buquet.connect(store_url)
    registry.bind(queue)
    engine = sa.create_engine(database_url.replace("postgresql:", "postgresql+psycopg:"))
    outbox = Outbox(sa.MetaData())
    outbox.table.create(engine)

    def commit(calls: int) -> None:
        with Session(engine) as session, session.begin():
            for number in range(calls):
                submit_on_commit(task.prepare(number), session=session, queue=queue, outbox=outbox)

    return commit


def main() -> None:
    """Answer each line of the input."""
    commit = start(*sys.argv[1:])
    for line in sys.stdin:
        transactions, calls = map(int, line.split())
        seconds = []
        cpu_before = process_time()
        for _ in range(transactions):
            begun = perf_counter()
            commit(calls)
            seconds.append(perf_counter() - begun)
        cpu_seconds = (process_time() - cpu_before) / transactions
        print(1000 * median(seconds), 1000 * cpu_seconds, flush=True)


if __name__ == "__main__":
    main()
