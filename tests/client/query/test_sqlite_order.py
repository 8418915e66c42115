"""Lists on SQLite are in order, also if batches were written after their matching tasks changed."""

import gc
import random
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from buquet import PermanentError, Queue, Task, Worker, connect
from buquet.client.query.by_sql import queries, sql
from buquet.client.query.selection import Selection
from buquet.clock import EPOCH
from buquet.core import codec, index, keys
from buquet.testing import FakeClock
from tests.dashboard.browser import ids_on, open_page
from tests.support.large_queue import LargeQueue
from tests.support.marks import heavy
from tests.support.workers import claim_task

HOUR = 3600


@pytest.fixture
def file(tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch) -> Iterator[Queue]:
    monkeypatch.setattr(sql, "MAX_SORTED_COPIES", 3)  # none of these is a copy
    with connect(path=tmp_path / "queue.db", clock=clock) as queue:
        yield queue


def run(queue: Queue, task_type: str, outcome: str, **options: Any) -> str:
    """Run one task, a minute after the last, and return its id."""

    def handle(input: str) -> None:
        if input == "fail":
            raise PermanentError("no")

    queue.store.clock.advance(60)
    worker = Worker(queue, check=False)
    worker.task(task_type)(handle)
    task = queue.submit(task_type, outcome, **options)
    worker.drain()
    return task.id


def ids_of(queue: Queue, **filters: Any) -> list[str]:
    return [task.id for task in queue.list(**filters)]


@pytest.mark.long
def test_newest_failure_is_first_even_if_older_unique_keys_ran_since(file: Queue) -> None:
    failed = [run(file, "sync", "fail", unique=str(key)) for key in range(120)]
    failed.append(run(file, "sync", "fail"))
    for key in range(120):
        run(file, "sync", "pass", unique=str(key))

    assert ids_of(file, status="failed") == failed[::-1]
    assert ids_on(open_page(file, "/tasks?status=failed")) == failed[:-51:-1]
    file.archive_many(status="failed", limit=1)
    assert ids_of(file, status="archived") == failed[-1:]


@pytest.mark.long
def test_every_list_of_unique_keys_is_in_order(
    file: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sql, "_ROWS_PER_ROUND", (4, 16))
    chance, ids = random.Random(1), []
    for task_type in ("sync", "mail", "sync"):
        for key in chance.sample(range(110), 110):
            outcome = chance.choice(["pass", "fail"])
            ids.append(run(file, task_type, outcome, unique=str(key), idempotency_scope="all"))
    for task_id in chance.sample(ids, 70):
        file.store.clock.advance(60)
        file.archive(task_id)
    tasks = sorted(map(file.get, ids), key=lambda task: task.updated_at, reverse=True)
    middle = tasks[250].updated_at

    for status in (None, "completed", "failed", "archived", ["failed", "archived"]):
        for more in ({}, {"task_type": "mail"}, {"since": middle}, {"until": middle}):
            wanted = Selection.of({"status": status, **more})
            expected = [task.id for task in tasks if wanted.matches(task)]
            assert ids_of(file, status=status, **more) == expected, (status, more)


@pytest.mark.long
def test_pending_tasks_of_partly_ended_batches_are_in_order(file: Queue) -> None:
    pairs = []
    for _ in range(60):
        file.store.clock.advance(HOUR)
        pairs.append(file.submit_many([("mail", 1), ("mail", 2)]))
    for first, _ in reversed(pairs):
        file.store.clock.advance(HOUR)
        file.cancel(first.id)

    assert ids_of(file, status="pending") == [second.id for _, second in reversed(pairs)]


@pytest.mark.long
def test_the_marks_of_dependents_do_not_change_the_order(file: Queue) -> None:
    completed = [run(file, "mail", "pass") for _ in range(60)]
    for task_id in reversed(completed):
        file.store.clock.advance(HOUR)
        file.submit("report", depends_on=task_id)

    assert ids_of(file, status="completed") == completed[::-1]


@pytest.mark.long
def test_parking_does_not_change_the_order_of_running_tasks(file: Queue) -> None:
    running = []
    for _ in range(60):
        file.store.clock.advance(1)
        running.append(file.submit("import").id)
        claim_task(file, running[-1])
    file.store.clock.advance(index.PARK_AFTER_RUNNING_FOR.total_seconds())
    for task_id in reversed(running):
        file.store.clock.advance(1)
        batch = index.parked(file.ledger.batch(task_id), file.now(), "0123abcd")
        entry = index.entry_of(batch).key
        file.store.put(entry, b"")
        file.store.put(keys.batch_key(task_id), codec.encode_batch(batch))

    assert ids_of(file, status="running") == running[::-1]


def in_pairs(queue: Queue, number: int) -> list[str]:
    """Store batches of a task that ended early and one that ended late. Return ids, last first."""
    pairs = [queue.submit_many([("mail", 1), ("mail", 2)]) for _ in range(number)]
    ids = [first.id for first, _ in pairs] + [second.id for _, second in reversed(pairs)]
    for task_id in ids:
        queue.store.clock.advance(60)
        queue.cancel(task_id)
    return ids[::-1]


@pytest.mark.long
def test_a_long_list_holds_few_tasks_in_memory(
    file: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_tasks() -> int:
        gc.collect()
        return sum(type(each) is Task for each in gc.get_objects())

    monkeypatch.setattr(queries, "TASKS_PER_ROUND", (5, 10))
    ids = in_pairs(file, 100)
    before, tasks = count_tasks(), file.list()

    assert [next(tasks).id for _ in range(100)] == ids[:100]
    assert count_tasks() - before <= 10 + 2
    assert [task.id for task in tasks] == ids[100:]


@pytest.mark.long
def test_a_task_that_changes_during_a_list_is_listed_once(file: Queue) -> None:
    ids = in_pairs(file, 100)
    listed = []
    for task in file.list():
        listed.append(task.id)
        if len(listed) == 1:
            file.store.clock.advance(60)
            file.archive_many(status="cancelled")

    assert sorted(listed) == sorted(ids)


def test_a_damaged_batch_is_reported(file: Queue, caplog: pytest.LogCaptureFixture) -> None:
    whole, damaged = (run(file, "mail", "pass") for _ in range(2))
    file.store.put(keys.batch_key(damaged), b'{"tasks":[{"updated_at":"2026-01-01"}]}')

    assert ids_of(file) == [whole]
    assert f"Skipping batch {damaged}" in caplog.text


def copied(large: LargeQueue, path: Path) -> Queue:
    """Return a queue whose objects were all written an hour later, in the order of their keys."""
    store = large.in_sqlite(path)
    later = (large.now + timedelta(hours=1) - EPOCH) // timedelta.resolution
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("UPDATE buquet_objects SET modified = ? + rowid", (later,))
    return Queue(store)


def parses_for_a_page(queue: Queue, status: str) -> int:
    with mock.patch.object(codec, "loads", wraps=codec.loads) as loads:
        assert len(ids_of(queue, status=status, limit=50)) == 50
    return loads.call_count


@pytest.mark.long
@pytest.mark.parametrize("status", ["completed", "pending", heavy("failed")])
def test_the_first_page_of_a_copied_store_costs_no_more_if_that_is_larger(
    tmp_path: Path, clock: FakeClock, status: str
) -> None:
    parses = []
    for size in (400, 4000):
        large = LargeQueue.of(clock.now(), **{status.replace("pending", "ready"): size})
        with copied(large, tmp_path / f"{size}.db") as queue:
            parses.append(parses_for_a_page(queue, status))
            assert sorted(ids_of(queue, status=status)) == sorted(large.ids[status])

    assert 0 < parses[1] <= 1.1 * parses[0]


@pytest.mark.long
def test_the_newest_failures_are_first_among_thousands_of_later_writes(
    tmp_path: Path, clock: FakeClock
) -> None:
    large = LargeQueue.of(clock.now(), failed=3000)
    with copied(large, tmp_path / "queue.db") as queue:
        assert ids_of(queue, status="failed", limit=50) == large.ids["failed"][:50]
