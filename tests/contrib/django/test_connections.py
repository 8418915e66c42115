"""Tasks that use a database which is restarted, and those that leave a transaction open."""

import asyncio
import os
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.db import connections, transaction
from django.test import override_settings
from django.test.utils import CaptureQueriesContext

from buquet import Queue, TaskStatus, Worker, connect
from buquet.contrib.django.connections import ensuring_usable_connections
from tests.support.postgres import Postgres, running_postgres


@pytest.fixture
def postgres() -> Iterator[Postgres]:
    with running_postgres() as server:
        yield server


@pytest.fixture
def queue() -> Queue:
    return connect("memory:")


@pytest.fixture
def worker(queue: Queue) -> Worker:
    worker = Worker(queue, threads=2, poll_max=timedelta(seconds=0.1), check=False)
    worker.middleware(lambda _: ensuring_usable_connections())
    return worker


@pytest.fixture
def database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The settings of another database, called `file`."""
    in_file = connections.settings["default"] | {"NAME": tmp_path / "site.db"}
    monkeypatch.setitem(connections.settings, "file", in_file)
    return in_file


def test_a_restarted_database_costs_only_the_tasks_that_run_at_that_moment(
    queue: Queue, worker: Worker, postgres: Postgres
) -> None:
    has_begun = threading.Event()

    @worker.task("ask", max_retries=0)
    def ask(seconds: float) -> Any:
        with connections["postgres"].cursor() as cursor:
            cursor.execute("SELECT pg_backend_pid()")
            (backend,) = cursor.fetchone()
            if seconds:
                has_begun.set()
            cursor.execute("SELECT pg_sleep(%s)", [seconds])
        return backend

    run = threading.Thread(target=worker.run)
    run.start()
    try:
        before = queue.wait([queue.submit("ask", 0).id for _ in range(20)], timeout=30)
        struck = queue.submit("ask", 60)
        assert has_begun.wait(30)
        postgres.control("restart")
        after = queue.wait([queue.submit("ask", 0).id for _ in range(20)], timeout=30)
    finally:
        worker.stop()
        run.join()

    assert queue.get(struck.id).status is TaskStatus.FAILED
    assert {task.status for task in (*before, *after)} == {TaskStatus.COMPLETED}
    assert {task.output for task in before}.isdisjoint(task.output for task in after)
    assert len({task.output for task in after}) <= 2  # connections are kept from task to task


@pytest.mark.parametrize("in_memory", [False, True], ids=["persistent", "in memory"])
def test_a_thread_that_ends_closes_the_connection_that_it_kept(queue, worker, database, in_memory):
    database |= {"NAME": ":memory:"} if in_memory else {"CONN_MAX_AGE": None}
    used = {}

    @worker.task("connect")
    def connect(input):
        connections["file"].ensure_connection()
        used[threading.current_thread()] = connections["file"].connection

    queue.submit("connect")
    worker.run(burst=True)

    [(thread, connection)] = used.items()
    thread.join(30)
    with pytest.raises(sqlite3.ProgrammingError, match="closed database"):
        connection.execute("SELECT 1")


def test_transaction_left_open_by_task_does_not_affect_next_task(
    queue: Queue, worker: Worker, database: dict[str, Any]
) -> None:
    @worker.task("enter")
    def enter(input: Any) -> bool:
        was_inside: bool = connections["file"].in_atomic_block
        transaction.atomic(using="file").__enter__()  # as a timeout may leave it
        return was_inside

    tasks = queue.submit_many([("enter", None)] * 2)
    worker.drain()

    assert [queue.get(task.id).result() for task in tasks] == [False, False]


def test_the_transaction_of_a_test_around_a_worker_is_left_alone(
    queue: Queue, worker: Worker
) -> None:
    worker.task("look")(lambda _: connections["default"].in_atomic_block)
    with transaction.atomic():
        task = queue.submit("look")
        worker.drain()
        assert connections["default"].in_atomic_block

    assert queue.get(task.id).result() is True


@override_settings(DEBUG=True)
def test_each_attempt_starts_with_an_empty_query_log(queue: Queue, worker: Worker) -> None:
    @worker.task("query")
    def query(input: None) -> int:
        with connections["default"].cursor() as cursor:
            cursor.execute("SELECT 1")
        return len(connections["default"].queries)

    tasks = queue.submit_many([("query", None)] * 2)
    worker.drain()
    assert [queue.get(each.id).output for each in tasks] == [1, 1]

    queue.submit_many([("query", None)] * 2)
    with CaptureQueriesContext(connections["default"]) as counted:  # as `assertNumQueries` does
        worker.drain()
    assert len(counted) == 2


def test_async_queries_under_asyncio_run_recover_from_a_restart(queue, worker, postgres):
    @sync_to_async  # as each method of the async ORM is
    def query():
        with connections["postgres"].cursor() as cursor:
            cursor.execute("SELECT 1")

    worker.task("ask", max_retries=0)(lambda _: asyncio.run(query()))
    for _ in range(2):
        queue.submit("ask")
        worker.drain(raise_errors=True)
        postgres.control("restart")


def test_tasks_under_asyncio_run_share_one_thread_and_so_one_connection(queue, worker):
    threads = set()
    note = sync_to_async(lambda: threads.add(threading.current_thread()))
    worker.task("note")(lambda _: asyncio.run(note()))
    queue.submit_many([("note", None)] * 4)

    worker.run(burst=True)

    assert len(threads) == 1


def test_a_nested_asyncio_run_that_would_deadlock_fails_at_once(queue, worker):
    inner = sync_to_async(lambda: asyncio.run(asyncio.wait_for(sync_to_async(int)(), 30)))
    worker.task("nest")(lambda _: asyncio.run(inner()))
    queue.submit("nest")

    with pytest.raises(RuntimeError, match="would deadlock"):
        worker.drain(raise_errors=True)


TENANTS = """
import asyncio, sys, django
from asgiref.sync import sync_to_async
from django.conf import settings

settings.configure(
    DATABASES={"default": {
        "ENGINE": "django_tenants.postgresql_backend", "CONN_MAX_AGE": None,
        "NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1", "PORT": sys.argv[1],
    }},
    INSTALLED_APPS=["django.contrib.contenttypes", "buquet.contrib.django"],
)
django.setup()
from django.db import connection
from buquet.contrib.django import tasks
from buquet.contrib.django.worker import make_worker

def look_and_switch(*_):
    with connection.cursor() as cursor:
        cursor.execute("SHOW search_path")
        print(cursor.fetchone()[0].split(",")[0])
    connection.set_schema("acme")

@tasks.task
def switch(is_async: bool) -> None:
    asyncio.run(sync_to_async(look_and_switch)()) if is_async else look_and_switch()

tasks.on_success(look_and_switch)
for is_async in False, False, True, True:
    switch.submit(is_async)
make_worker(threads=1).run(burst=True)

connection.set_schema("caller")
switch.submit(False)
make_worker().drain()
look_and_switch()
"""


@pytest.mark.long
def test_the_schema_that_an_attempt_or_a_hook_sets_ends_with_it(postgres, tmp_path):
    (tmp_path / "shop.py").write_text(TENANTS)
    command = [sys.executable, "shop.py", str(postgres.port)]
    environment = os.environ | {"BUQUET_URL": f"sqlite:///{tmp_path}/queue.db"}

    printed = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True, timeout=60)

    assert printed.split() == ["public"] * 8 + ["caller"] * 3


def test_a_task_runs_in_a_test_that_may_not_use_an_open_connection(
    queue, worker, database, monkeypatch
):
    def refuse():  # as pytest-django does in a test without its mark
        raise RuntimeError("Database access not allowed")

    worker.task("add")(lambda pair: pair[0] + pair[1])
    connections["file"].ensure_connection()
    monkeypatch.setattr(connections["file"], "ensure_connection", refuse)
    task = queue.submit("add", [1, 2])
    try:
        worker.drain(raise_errors=True)
    finally:
        connections["file"].close()
        del connections["file"]

    assert queue.get(task.id).result() == 3
