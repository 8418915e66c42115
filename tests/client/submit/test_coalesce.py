"""Submits of many threads share writes where that is wanted, and each learns of its own task."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from typing import Any

import django
import pytest
from django.db import connection, transaction

from buquet import (
    InvalidOptions,
    Queue,
    StoreAccessDenied,
    StoreUnavailable,
    StoreUnclear,
    SubmitUnclear,
    Task,
    TaskTimeout,
    Worker,
    connect,
)
from buquet.concurrency.group_commit import PendingWrite
from buquet.concurrency.shield import shielded
from buquet.store import Change, Conflict, Store
from buquet.testing import FaultyStore
from tests.support.helpers import World, wait_until

DEADLINE = 30.0


class Gated(FaultyStore):
    """A store whose first submit waits at a gate, and that counts submits."""

    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.gate = threading.Event()
        self.is_reached = threading.Event()
        self.submits = 0
        self.problem: BaseException | None = None
        self.during: Callable[[], object] = lambda: None

    def commit(self, change: Change) -> str | Conflict:
        if "_first_" in change.key:
            self.submits += 1
            self.is_reached.set()
            assert self.gate.wait(DEADLINE)
            if self.problem is not None and self.submits > 1:
                raise self.problem
            if self.submits > 1:
                self.during()
        return super().commit(change)


@pytest.fixture
def store(world: World) -> Gated:
    return Gated(world.store)


@pytest.fixture
def queue(store: Gated) -> Queue:
    return Queue(store, coalesce=True)


def behind_one(
    store: Gated, queue: Queue, acts: list[Callable[[], Any]]
) -> tuple[Task, list[Future[Any]]]:
    """Do things in threads of their own while another submit is being written."""
    with ThreadPoolExecutor(len(acts) + 1) as pool:
        first = pool.submit(queue.submit, "ok", "first")
        assert store.is_reached.wait(DEADLINE)
        futures = [pool.submit(act) for act in acts]
        wait_until(lambda: waiting(queue) == len(acts))
        store.gate.set()
    return first.result(), futures


def waiting(queue: Queue) -> int:
    return sum(len(alike._waiting) for alike in queue._coalescer._groups.values())


def submits(queue: Queue, count: int, **options: Any) -> list[Callable[[], Task]]:
    return [lambda n=n: queue.submit("ok", n, **options) for n in range(count)]  # type: ignore[misc]


def test_submits_during_a_write_share_the_next_write(
    world: World, store: Gated, queue: Queue
) -> None:
    first, futures = behind_one(store, queue, submits(queue, 20))

    tasks = [future.result() for future in futures]
    assert store.submits == 2
    assert [task.input for task in tasks] == list(range(20))
    assert set(world.statuses()) == {first.id, *(task.id for task in tasks)}
    assert len({task.batch_id for task in tasks}) == 1
    world.worker().drain()
    assert len(world.runs) == 21


def test_submit_in_djangos_atomic_shares_no_write_with_one_outside(
    store: Gated, queue: Queue
) -> None:
    django.setup()

    def submit_in_transaction() -> Task:
        connection.ensure_connection()
        # Django itself never closes an in-memory database.
        with closing(connection.connection), transaction.atomic():
            return queue.submit("ok")

    with ThreadPoolExecutor() as pool:
        futures = [pool.submit(queue.submit, "ok")]
        assert store.is_reached.wait(DEADLINE)
        futures += [pool.submit(queue.submit, "ok"), pool.submit(submit_in_transaction)]
        wait_until(lambda: waiting(queue) + store.submits == 3)
        store.gate.set()

    assert len({future.result().batch_id for future in futures}) == 3


def test_coalesced_tasks_keep_their_options_and_due_times(
    world: World, store: Gated, queue: Queue
) -> None:
    soon: Callable[[], Task] = lambda: queue.submit("ok", "soon", max_retries=7)  # noqa: E731
    later: Callable[[], Task] = lambda: queue.submit("ok", "later", delay=timedelta(hours=1))  # noqa: E731

    _, futures = behind_one(store, queue, [later, soon])

    assert futures[1].result().max_retries == 7
    assert futures[0].result().batch_id == futures[1].result().batch_id
    world.worker().drain()
    assert len(world.runs) == 2
    world.clock.advance(hours=1)
    world.worker().drain()
    assert len(world.runs) == 3
    assert world.missing_entries() == set()


def test_types_priorities_and_tenants_do_not_wait_for_each_other(
    world: World, store: Gated, queue: Queue
) -> None:
    Worker(queue).task("ok", fair=lambda input: input == "other")(str)
    others: list[Callable[[], Task]] = [
        lambda: queue.submit("email", 1),
        lambda: queue.submit("ok", 2, priority=5),
        lambda: queue.submit("ok", "other"),
    ]
    with ThreadPoolExecutor(4) as pool:
        pool.submit(queue.submit, "ok", "first")
        assert store.is_reached.wait(DEADLINE)
        futures = [pool.submit(act) for act in others]
        wait_until(lambda: store.submits == 4)
        store.gate.set()

    assert [future.result().priority for future in futures] == [0, 5, 0]
    assert len(world.batches()) == 4


def test_wrong_options_are_refused_before_anything_waits(world: World, queue: Queue) -> None:
    with pytest.raises(InvalidOptions):
        queue.submit("ok", 1, max_retries=-1)

    assert waiting(queue) == 0
    assert world.statuses() == {}


def test_a_deadline_counts_from_the_call_and_not_from_the_write(
    world: World, store: Gated, queue: Queue
) -> None:
    called = world.clock.now()
    with ThreadPoolExecutor(2) as pool:
        pool.submit(queue.submit, "ok", "first")
        assert store.is_reached.wait(DEADLINE)
        future = pool.submit(queue.submit, "ok", 1, ttl_seconds=60)
        wait_until(lambda: waiting(queue) == 1)
        world.clock.advance(seconds=0.2)
        store.gate.set()

    assert future.result().expires_at == called + timedelta(seconds=60)


def test_an_error_of_the_store_is_raised_in_each_thread(
    world: World, store: Gated, queue: Queue
) -> None:
    store.problem = StoreAccessDenied("403")

    first, futures = behind_one(store, queue, submits(queue, 3))

    assert {type(future.exception()) for future in futures} == {StoreAccessDenied}
    assert set(world.statuses()) == {first.id}


def test_submit_unclear_gives_each_thread_its_own_task_id(store: Gated, queue: Queue) -> None:
    store.problem = StoreUnclear("connection lost")

    _, futures = behind_one(store, queue, submits(queue, 3))

    errors = [future.exception() for future in futures]
    assert all(isinstance(error, SubmitUnclear) for error in errors)
    assert len({error.task_ids for error in errors if isinstance(error, SubmitUnclear)}) == 3


def test_interrupted_writer_gives_other_threads_submit_unclear(store: Gated, queue: Queue) -> None:
    store.problem = KeyboardInterrupt()

    _, futures = behind_one(store, queue, submits(queue, 3))

    kinds = sorted(type(future.exception()).__name__ for future in futures)
    assert kinds == ["KeyboardInterrupt", "SubmitUnclear", "SubmitUnclear"]


def test_task_timeout_in_writer_does_not_fail_other_threads(
    world: World, store: Gated, queue: Queue
) -> None:
    store.during = lambda: shielded().interrupt(TaskTimeout)

    _, futures = behind_one(store, queue, submits(queue, 3))

    kinds = [type(future.exception()) for future in futures]
    assert sorted(kinds, key=str) == [type(None), type(None), TaskTimeout]
    assert len(world.statuses()) == 4


def test_tasks_stored_by_interrupted_writer_are_not_stored_twice(
    world: World, store: Gated, queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    succeed = PendingWrite.succeed

    def succeed_once(write: PendingWrite[Any], value: Any) -> None:
        succeed(write, value)
        if store.submits > 1:
            raise KeyboardInterrupt

    monkeypatch.setattr(PendingWrite, "succeed", succeed_once)

    _, futures = behind_one(store, queue, submits(queue, 3))

    assert {type(future.exception()) for future in futures} >= {KeyboardInterrupt, SubmitUnclear}
    assert len(world.statuses()) == 4


@pytest.mark.parametrize(
    "problem", [StoreUnclear("connection lost"), StoreUnavailable("no connection")]
)
def test_a_store_that_does_not_answer_is_waited_for_once(
    store: Gated, queue: Queue, problem: Exception
) -> None:
    store.problem = problem
    large = "x" * 200_000

    _, futures = behind_one(store, queue, [lambda: queue.submit("ok", large) for _ in range(5)])

    assert store.submits == 2
    kinds = [type(future.exception()) for future in futures]
    assert kinds.count(StoreUnavailable) >= 4


def test_coalesced_submits_are_split_at_batch_size(
    world: World, store: Gated, queue: Queue
) -> None:
    large = "x" * 100_000

    _, futures = behind_one(store, queue, [lambda: queue.submit("ok", large) for _ in range(5)])

    assert len({future.result().id for future in futures}) == 5
    assert sorted(len(batch.tasks) for batch in world.batches()) == [1, 1, 2, 2]


def test_submits_coalesce_only_inside_batching_block(world: World, store: Gated) -> None:
    queue = Queue(store)
    store.gate.set()

    with queue.batching(), queue.batching():
        assert queue.submit("ok", 1).input == 1
        assert len(queue._coalescer._groups) == 1
    queue._coalescer._groups.clear()

    assert queue.submit("ok", 2).input == 2
    assert queue._coalescer._groups == {}


def test_connect_can_enable_coalescing(tmp_path: Any) -> None:
    with connect(path=tmp_path / "queue.db", coalesce=True) as queue:
        with ThreadPoolExecutor(8) as pool:
            tasks = list(pool.map(lambda n: queue.submit("ok", n), range(200)))

        assert [queue.get(task.id).input for task in tasks] == list(range(200))


def test_a_slow_write_does_not_make_the_next_wait_long_for_others(
    world: World, store: Gated, queue: Queue
) -> None:
    store.during = lambda: world.clock.advance(seconds=8)

    behind_one(store, queue, submits(queue, 2))

    [group] = queue._coalescer._groups.values()
    assert 0 < group.linger_seconds <= 0.05
