"""Finding tasks by more than their status, and repairing all that fit."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from buquet import InvalidOptions, PermanentError, Queue, TaskStatus, Worker
from buquet.testing import FaultyStore
from buquet.testing.clock import START
from tests.support.helpers import World

HOUR = timedelta(hours=1)


@pytest.fixture
def world() -> World:
    """Two failed tasks of each of two types, an hour apart, and an expired and a pending one."""
    world = World()
    queue = world.queue()
    worker = Worker(queue, check=False)

    def fail(input: Any) -> None:
        raise PermanentError(f"Timeout of {input}")

    for task_type in ("shop.email", "shop.report", "other"):
        worker.task(task_type)(fail)
    for name in ("old", "new"):
        for task_type in ("shop.email", "shop.report"):
            queue.submit(task_type, name)
        worker.drain()
        world.clock.advance(hours=1)
    queue.submit("other", "late", ttl_seconds=0)
    worker.drain()
    queue.submit("other", "waits", delay=HOUR)
    return world


def found(queue: Queue, **filters: Any) -> set[tuple[str, Any]]:
    return {(task.task_type, task.input) for task in queue.list(**filters)}


def test_tasks_are_found_by_pattern_time_worker_and_error(world: World) -> None:
    queue = world.queue()
    worker_id = next(queue.list("failed")).worker_id or ""

    assert len(found(queue, task_type="shop.*")) == 4
    assert found(queue, task_type="*.email", until=START + HOUR) == {("shop.email", "old")}
    assert found(queue, status="failed", since=START + HOUR) == {
        ("shop.email", "new"),
        ("shop.report", "new"),
    }
    assert found(queue, since=START + 2 * HOUR) == {("other", "late"), ("other", "waits")}
    assert found(queue, since=datetime.min.replace(tzinfo=UTC)) == found(queue)
    assert len(found(queue, error="timeout of OLD")) == 2
    assert len(found(queue, worker=worker_id)) == len(found(queue, worker=worker_id[:-6])) == 4
    assert found(queue, worker="nobody") == set()


def test_failures_that_are_newer_than_asked_for_are_not_read(world: World) -> None:
    store = FaultyStore(world.store)

    old = found(world.queue(store), status="failed", until=START + HOUR / 2)

    assert old == {("shop.email", "old"), ("shop.report", "old")}
    assert [call.op for call in store.calls] == ["list", "get", "get"]


@pytest.mark.parametrize(
    ("filters", "error", "says"),
    [
        ({"status": "done"}, InvalidOptions, "Unknown status 'done'"),
        ({"limit": -1}, InvalidOptions, "limit"),
        ({"since": "yesterday"}, InvalidOptions, "since must be a datetime"),
        ({"error": 5}, InvalidOptions, "error must be a string"),
        ({"worker": ""}, InvalidOptions, "worker is empty"),
        ({"typ": "a"}, TypeError, "Unknown filter 'typ'"),
    ],
)
def test_invalid_filter_is_rejected(
    world: World, filters: Any, error: type[Exception], says: str
) -> None:
    with pytest.raises(error, match=says):
        list(world.queue().list(**filters))


def test_replay_by_filter_takes_one_write_per_batch(world: World) -> None:
    queue = world.queue()

    dry = queue.replay_many(status="failed", error="old", dry_run=True)
    assert {task.status for task in dry.changed} == {TaskStatus.PENDING}
    assert len(found(queue, status="failed")) == 4

    report = queue.replay_many(error="old", ttl=HOUR)
    assert {task.input for task in report.changed} == {"old"}
    assert {task.expires_at for task in report.changed} == {world.clock.now() + HOUR}
    assert len(queue.replay_many(task_type="shop.*", limit=1).changed) == 1
    assert len(found(queue, status="failed")) == 1


def test_repeated_resubmit_by_filter_creates_no_duplicates(world: World) -> None:
    queue = world.queue()

    first = queue.resubmit_many(status="expired", priority=3)
    again = queue.resubmit_many(status="expired")

    assert [(task.input, task.priority) for task in first.changed] == [("late", 3)]
    assert again.changed == ()
    assert found(queue, status="archived") == {("other", "late")}


def test_cancel_and_archive_by_filter(world: World) -> None:
    queue = world.queue()

    assert len(queue.cancel_many(task_type="other", dry_run=True).cancelled) == 1
    assert len(queue.cancel_many(task_type="other", reason="closed").cancelled) == 1
    assert len(queue.archive_many(status=["cancelled", "expired"]).changed) == 2
    assert len(queue.archive_many(since=datetime(2000, 1, 1)).changed) == 4  # noqa: DTZ001 -- local


def test_bulk_change_requires_either_ids_or_filters(world: World) -> None:
    queue = world.queue()
    acts: list[Any] = [
        queue.replay_many,
        queue.resubmit_many,
        queue.archive_many,
        queue.cancel_many,
    ]
    for act in acts:
        with pytest.raises(InvalidOptions, match="ids, or filters"):
            act()
        with pytest.raises(InvalidOptions, match="ids, or filters"):
            act(["x"], status="failed")
        with pytest.raises(InvalidOptions, match="ids, or filters"):
            act(task_type=None, worker=None)  # values that are missing do not mean all tasks
