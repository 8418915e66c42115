"""What a poll or a sweep costs grows with what is due now, and with nothing else.

These tests check guarantee 7 in docs/guarantees.md.
"""

import tracemalloc
from collections import Counter
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

import pytest

from buquet import Queue, RunReport, TaskStatus, Worker
from buquet.clock import SystemClock
from buquet.store import MemoryStore
from buquet.testing import FakeClock, FaultyStore
from tests.support.helpers import PAGE, World, shrink_pages, work
from tests.support.leases import claim


@pytest.fixture(autouse=True)
def _pages_are_small(monkeypatch: pytest.MonkeyPatch) -> None:
    shrink_pages(monkeypatch)
    monkeypatch.setattr("buquet.worker.drain.drain.PAGE", PAGE)


def counted(world: World) -> tuple[FaultyStore, Queue]:
    store = FaultyStore(world.store)
    return store, world.queue(store)


def backlog_of_others(world: World) -> None:
    """Submit three pages of tasks of a type that no worker handles, all about as old."""
    world.queue().submit("other")
    world.clock.advance(days=30)  # so that hardly any random point lies behind the others
    world.queue(seed=1).submit_many([("other", n) for n in range(250)], batch_size=1)
    world.clock.advance(hours=1)


def calls(store: FaultyStore) -> Counter[str]:
    return Counter(call.op for call in store.calls)


@pytest.mark.long
def test_a_live_task_behind_two_pages_of_expired_ones_runs_at_once() -> None:
    world = World()
    world.queue().submit_many(
        [("ok", number) for number in range(2 * PAGE)], batch_size=1, ttl_seconds=1
    )
    world.clock.advance(minutes=1)
    live = world.queue(seed=2).submit("ok", "live")
    store, queue = counted(world)
    worker = world.worker(queue)
    first_run: list[int] = []

    def note(input: Any, context: Any) -> None:
        first_run.append(len(store.calls))

    worker._registry.handlers.pop("ok")
    worker.task("ok")(note)
    work(worker)

    # A heartbeat, three pages of the index, a read and a claim: no expired batch was read before.
    assert first_run[0] <= 7
    assert world.queue().get(live.id).status is TaskStatus.COMPLETED
    statuses = Counter(world.statuses().values())
    assert statuses == {TaskStatus.EXPIRED: 2 * PAGE, TaskStatus.COMPLETED: 1}
    spent = calls(store)
    assert spent["get"] + spent["put"] <= 3 * 2 * PAGE + 5


@pytest.mark.long
def test_many_late_tasks_that_nobody_handles_are_all_expired() -> None:
    world = World()
    world.queue().submit_many([("other", n) for n in range(150)], batch_size=1, ttl_seconds=1)
    world.clock.advance(minutes=20)

    world.worker().drain()

    assert Counter(world.statuses().values()) == {TaskStatus.EXPIRED: 150}


def test_expired_batches_of_many_cost_three_requests_each() -> None:
    world = World()
    world.queue().submit_many([("ok", number) for number in range(500)], ttl_seconds=1)
    world.clock.advance(minutes=1)
    store, queue = counted(world)

    world.sweeper(queue).sweep_once()

    assert set(world.statuses().values()) == {TaskStatus.EXPIRED}
    batches = 5
    assert calls(store)["get"] <= batches + 1  # one says whether there are schedules
    assert calls(store)["put"] <= 2 * batches


@pytest.mark.long
def test_ten_pages_of_tasks_for_tomorrow_cost_an_idle_poll_one_request() -> None:
    world = World()
    world.queue().submit_many(
        [("ok", number) for number in range(10 * PAGE)], batch_size=1, delay=timedelta(days=1)
    )
    store, queue = counted(world)
    worker = world.worker(queue)
    work(worker)
    run = worker._run
    assert run is not None

    tracemalloc.start()
    before = len(store.calls)
    for _ in range(20):
        run.poller.poll_once()
    grown, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert len(store.calls) - before == 20
    assert {call.op for call in store.calls[before:]} == {"list"}
    assert grown < 100_000
    assert world.runs == []


@pytest.mark.long
@pytest.mark.parametrize("because_of", ["type", "pause", "limit"])
def test_a_backlog_that_a_worker_can_not_run_hides_no_other_tasks_and_costs_one_request(
    because_of: str,
) -> None:
    world = World()
    backlog_of_others(world)
    store, queue = counted(world)
    worker = world.worker(queue)
    if because_of != "type":
        worker.task("other", rate="1/h")(lambda input: input)
    run = worker._new_run()
    if because_of == "pause":
        queue.pause("other")
    run.heartbeat.beat()
    if because_of == "limit":
        run.dispatcher._scheduler._rules.local_limit("other").take(1, world.clock.monotonic())

    for _ in range(4):
        run.poller.poll_once()
    own = world.queue(seed=7).submit("ok")
    before = len(store.calls)
    world.clock.advance(seconds=5)
    run.poller.step()

    assert run.dispatcher._scheduler.first_batch().entry.batch_id == own.batch_id
    assert [call.op for call in store.calls[before:]] == ["list"]
    if because_of != "type":
        queue.resume("other")
        world.clock.advance(hours=1)
        run.heartbeat.beat()
        run.poller.poll_once()
        jobs: Any = [run.dispatcher.next(block=False) for _ in range(2)]
        assert "other" in {candidate.entry.task_type for candidate in jobs}


@pytest.mark.long
@pytest.mark.parametrize("does_all", [Worker.drain, partial(Worker.run, burst=True)])
def test_drain_and_burst_find_task_behind_a_long_backlog(
    does_all: Callable[[Worker], RunReport],
) -> None:
    world = World()
    backlog_of_others(world)
    world.store.clock = SystemClock()  # threads need one that goes on
    own = world.queue(seed=7).submit("ok")

    does_all(world.worker(poll_min=timedelta(seconds=0.01)))

    assert world.runs == [own.id]


@pytest.mark.long
def test_an_old_task_that_another_worker_runs_hides_no_others_behind_a_backlog() -> None:
    world = World()
    claim(world.queue(), world.queue(seed=5).submit("ok", "long"), lease=10**7)
    backlog_of_others(world)
    worker = world.worker(world.queue(seed=2))
    run = worker._new_run()
    run.heartbeat.beat()
    own = world.queue(seed=7).submit("ok")

    for _ in range(6):
        run.poller.poll_once()
        while (job := run.dispatcher.next(block=False)) is not None:
            run.pool.do(job)

    assert world.runs == [own.id]


@pytest.mark.long
def test_finished_and_future_work_costs_a_poll_and_a_sweep_nothing() -> None:
    clock = FakeClock()
    memory = MemoryStore(clock)
    queue = Queue(memory)
    worker = Worker(queue, check=False)
    worker.task("ok")(lambda input: input)
    queue.submit_many([("ok", number) for number in range(150)], batch_size=1)
    worker.drain()
    queue.submit_many(
        [("ok", number) for number in range(150)], batch_size=1, delay=timedelta(hours=1)
    )
    store = FaultyStore(memory)
    later = Worker(Queue(store), check=False)
    later.task("ok")(lambda input: input)

    later.drain()

    # Heartbeat, what is paused, one poll that finds nothing, and the record's end.
    assert [call.op for call in store.calls] == ["put", "get", "list", "delete"]
    assert len(list(queue.list("completed"))) == 150


@pytest.mark.long
def test_a_backlog_that_is_always_full_starves_nobody() -> None:
    world = World()
    hot = world.queue(seed=5)
    worker = world.worker(world.queue(seed=6))

    @worker.task("hot")
    def hot_task(input: Any) -> None:
        hot.submit("hot", input)  # there is always one more

    for number in range(150):
        hot.submit("hot", number)
    others = [hot.submit("ok", number).id for number in range(5)]
    run = worker._new_run()
    run.heartbeat.beat()
    polls = 0

    while set(world.runs) != set(others) and polls < 400:
        polls += 1
        run.poller.poll_once()
        while (job := run.dispatcher.next(block=False)) is not None:
            run.pool.do(job)

    assert set(world.runs) == set(others)


def test_a_task_of_a_higher_priority_goes_first() -> None:
    world = World()
    queue = world.queue()
    low = queue.submit("ok", "low", priority=-5)
    middle = queue.submit("ok", "middle")
    high = queue.submit("ok", "high", priority=100)

    world.worker().drain()

    assert world.runs == [high.id, middle.id, low.id]
