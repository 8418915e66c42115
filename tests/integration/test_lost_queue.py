"""On each real store, a worker reports that its queue was deleted, and carries on."""

import logging
import sqlite3
import threading
from contextlib import closing

import pytest

from buquet import Queue, Registry, Worker, connect
from buquet.store import walk
from tests.support.postgres import postgres_server
from tests.support.processes import await_true


@pytest.fixture(scope="module")
def postgres():
    with postgres_server() as server:
        yield server


def check_recovery(queue, delete_queue, caplog):
    tasks = Registry()
    may_finish = threading.Event()

    @tasks.periodic("0 3 1 1 *")
    @tasks.task("report")
    def report():
        may_finish.wait(60)

    worker = Worker(queue, tasks, lease=9, poll_max=1)
    worker.start()
    try:
        report.submit()
        await_true(lambda: worker.running)

        delete_queue()
        await_true(lambda: "report" in queue.schedules)
        may_finish.set()
        [task] = queue.wait([report.submit().id], timeout=60)
    finally:
        may_finish.set()
        worker.stop(wait=True)

    [error] = [each for each in caplog.records if each.levelno >= logging.ERROR]
    assert "was deleted" in error.getMessage()
    assert task.id in [each.id for each in queue.list("completed")]


@pytest.mark.parametrize("statement", ["DROP TABLE", "TRUNCATE"])
def test_postgres_table_is_lost(postgres, statement, caplog):
    url = postgres.create_database()
    with connect(url) as queue:
        check_recovery(queue, lambda: postgres.run(url, f"{statement} buquet_queue.buquet"), caplog)


def test_sqlite_table_is_dropped(sqlite_queue, caplog):
    def drop_table():
        with closing(sqlite3.connect(sqlite_queue.store.path, timeout=30)) as connection:
            connection.execute("DROP TABLE buquet_objects")

    check_recovery(sqlite_queue, drop_table, caplog)


def test_bucket_is_emptied(seaweed_store, caplog):
    def empty_bucket():
        seaweed_store.delete([each.key for each in walk(seaweed_store, "")])

    check_recovery(Queue(seaweed_store), empty_bucket, caplog)
