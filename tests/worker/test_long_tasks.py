"""Tasks that run for long: what they cost, how they are told, and that they lie in nobody's way."""

import threading
from collections import Counter
from datetime import timedelta
from functools import partial
from typing import Any

import pytest

from buquet import RetryPolicy, TaskContext, TaskStatus, Worker
from buquet.core import transitions
from buquet.core.index import PARK_AFTER_RUNNING_FOR, PARK_AHEAD_BY
from buquet.core.keys import CONTROL, batch_key
from buquet.testing import FakeClock, FaultyStore
from buquet.worker.claim.claimed_batch import RESULT_DELAY_SECONDS
from buquet.worker.jobs import Claim, Outcome
from buquet.worker.run.run import Run
from tests.support.held_tasks import (
    BEAT,
    hold,
    is_ahead,
    live,
    look_into_next,
    only_batch,
    parked,
    submit,
)
from tests.support.helpers import World, work

LOOPS = 3
"""The threads of a worker that wait for a time: poller, heartbeat, watchdog."""


class LongWork:
    """A worker on threads, in the midst of so many long tasks in batches of a hundred."""

    def __init__(self, number: int) -> None:
        self.world = World(FakeClock(sleeping_advances=False))
        self.store = FaultyStore(self.world.store)
        self.contexts: dict[str, TaskContext] = {}
        self._number = number
        self._over = threading.Event()
        self._begun = threading.Semaphore(0)
        self._worker = Worker(
            self.world.queue(self.store), check=False, threads=number, sweep_interval=None
        )
        self._worker.task("job")(self._work)
        self._thread = threading.Thread(target=self._worker.run)

    def _work(self, input: int, context: TaskContext) -> None:
        self.contexts[context.task.id] = context
        self._begun.release()
        self._over.wait(60)

    def __enter__(self) -> LongWork:
        self.world.queue().submit_many(
            [("job", each) for each in range(self._number)], timeout_seconds=10**6
        )
        self._thread.start()
        left = self._number
        while left:
            while left and self._begun.acquire(timeout=0.05):
                left -= 1
            self.pass_time(seconds=1)
        self.pass_time(seconds=2 * BEAT.total_seconds())
        return self

    def __exit__(self, *error: object) -> None:
        self._over.set()
        self._worker.stop()
        self._thread.join(30)
        assert not self._thread.is_alive()

    def pass_time(self, *, seconds: float) -> Counter[str]:
        """Let the clock go; return the calls made meanwhile, except the reads of pauses."""
        before = len(self.store.calls)
        while seconds > 0:
            self.world.clock.await_waiters(LOOPS)
            self.world.clock.advance(seconds=min(seconds, 1))
            seconds -= 1
        self.world.clock.await_waiters(LOOPS)
        return Counter(call.op for call in self.store.calls[before:] if call.key != CONTROL)


@pytest.mark.long
@pytest.mark.parametrize("batches", [2, pytest.param(10, marks=pytest.mark.long)])
def test_many_long_tasks_take_no_more_puts_than_one_task(batches: int) -> None:
    with LongWork(1) as one, LongWork(100 * batches) as many:
        minutes = 3
        alone, crowd = (work.pass_time(seconds=60 * minutes) for work in (one, many))

        assert alone["put"] == crowd["put"] == 3 * minutes
        assert abs(alone["list"] - crowd["list"]) <= 1
        # With each heartbeat each batch is asked for, and not sent again if unchanged.
        assert alone["get"] == 3 * minutes
        assert crowd["get"] == 3 * minutes * batches


@pytest.mark.long
def test_a_cancel_request_is_seen_within_a_heartbeat_among_several_batches() -> None:
    with LongWork(200) as work:
        chosen = sorted(work.contexts)[167]
        work.world.queue(seed=9).cancel(chosen)
        assert not work.contexts[chosen].is_cancellation_requested()

        work.pass_time(seconds=BEAT.total_seconds())

        told = [
            each for each, context in work.contexts.items() if context.is_cancellation_requested()
        ]
        assert told == [chosen]


@pytest.mark.long
def test_parking_takes_two_puts_a_batch_every_nine_minutes() -> None:
    with LongWork(200) as work:
        work.pass_time(seconds=PARK_AFTER_RUNNING_FOR.total_seconds())
        minutes = 27

        spent = work.pass_time(seconds=60 * minutes)

        assert spent["put"] == 3 * minutes + 2 * 2 * minutes / 9


# --- in one thread


def finish_one(run: Run) -> None:
    job = run.dispatcher.next(block=False)
    assert isinstance(job, Claim)
    run.pool.do(job)


def test_damaged_batch_does_not_block_cancellation_of_other_tasks(world: World) -> None:
    tasks = submit(world, 1) + submit(world, 1)
    run = hold(world.queue(seed=2))
    look_into_next(run)
    claims = {each.task.id: each for each in run.dispatcher._scheduler.waiting_claims()}
    for damaged, other in (tasks, reversed(tasks)):
        world.queue().cancel(other.id)
        stored = world.store.get(batch_key(damaged.batch_id))
        assert stored is not None
        world.store.put(batch_key(damaged.batch_id), b"{")

        run.claims.refresh()

        assert claims[other.id].cancel_requested
        world.store.put(batch_key(damaged.batch_id), stored.body)


def test_claim_refresh_pauses_for_heartbeat_and_then_resumes(world: World) -> None:
    for _ in range(3):
        submit(world, 1)
    store = FaultyStore(world.store)
    run = hold(world.queue(store, seed=2))
    look_into_next(run)
    look_into_next(run)
    load = run._ledger.load
    read: list[str] = []

    def slow_load(batch_id: str, *, unless: str | None = None) -> Any:
        world.clock.advance(seconds=12)
        read.append(batch_id)
        return load(batch_id, unless=unless)

    run._ledger.load = slow_load  # type: ignore[method-assign]  # a slow store
    run.claims.refresh()
    run.heartbeat.beat()
    run.claims.refresh()

    assert len(read) == 4
    assert len(set(read[:3])) == 3


def test_due_tasks_in_held_batch_do_not_trigger_early_poll(world: World) -> None:
    submit(world, 5)
    run = hold(world.queue(seed=2), threads=1)

    world.clock.advance(seconds=4.9)

    with run.dispatcher.scheduling() as scheduler:
        assert scheduler.first_batch().tasks == 4
        assert scheduler.plan().scans == ()


def test_long_running_batch_is_not_read_by_other_workers_or_sweeps(world: World) -> None:
    run, _ = parked(world)
    for _ in range(40):
        live(world, run, timedelta(minutes=1))
        assert is_ahead(world)
        assert len(world.ready()) == 1
    store = FaultyStore(world.store)

    work(world.worker(world.queue(store, seed=3)))
    world.sweeper(world.queue(store, seed=4)).sweep_once()

    assert {call.key for call in store.calls if call.op == "get"} == {"control.json"}
    finish_one(run)
    assert set(world.statuses().values()) == {TaskStatus.COMPLETED}
    assert world.ready() == []


def test_a_batch_with_tasks_of_two_workers_is_not_parked(world: World) -> None:
    submit(world, 2)
    shifts = [hold(world.queue(seed=seed)) for seed in (2, 3)]
    assert len({task.worker_id for task in only_batch(world).tasks}) == 2

    for _ in range(30):
        world.clock.advance(seconds=BEAT.total_seconds())
        for run in shifts:
            run.heartbeat.beat()
            run.claims.refresh()

    assert only_batch(world).generation == 0
    finish_one(shifts[0])
    live(world, shifts[1], BEAT)
    assert is_ahead(world)


def test_a_batch_with_a_task_that_is_still_to_come_is_not_parked(world: World) -> None:
    submit(world, 2)
    run = hold(world.queue(seed=2))

    live(world, run, 2 * PARK_AFTER_RUNNING_FOR)

    assert only_batch(world).generation == 0


def test_a_retry_in_a_parked_batch_is_found_by_others_in_time(world: World) -> None:
    run, _ = parked(world, 3, retry_policy=RetryPolicy(initial_seconds=30, jitter=0))
    failing, *_ = (run.dispatcher.next(block=False) for _ in range(3))  # each has a thread
    assert isinstance(failing, Claim)

    run.claims.finish(Outcome(failing, partial(transitions.retry, error="no")))
    world.clock.advance(seconds=RESULT_DELAY_SECONDS)
    run.claims.write_due_results()  # as the poll loop does

    other = world.worker(world.queue(seed=3))
    other.task("job")(world.run)
    work(other)
    assert world.runs == []
    world.clock.advance(seconds=30)
    work(other)
    assert world.runs == [failing.task.id]
    assert Counter(world.statuses().values()) == {TaskStatus.RUNNING: 2, TaskStatus.COMPLETED: 1}


def test_a_task_that_is_released_is_found_by_others_at_once(world: World) -> None:
    run, _ = parked(world, 2)
    left = run.dispatcher.close()

    run.claims.release(left)

    other = world.worker(world.queue(seed=3))
    other.task("job")(world.run)
    work(other)
    assert sorted(world.runs) == sorted(each.task.id for each in left)


def test_the_parked_tasks_of_a_dead_worker_are_taken_back_by_the_next_sweep(world: World) -> None:
    parked(world, 2)
    sweeper = world.sweeper()
    world.clock.advance(seconds=59)
    assert sweeper.sweep_once().recovered == 0

    world.clock.advance(seconds=1)
    assert sweeper.sweep_once().recovered == 2

    assert not is_ahead(world)
    other = world.worker(world.queue(seed=3))
    other.task("job")(world.run)
    world.clock.advance(seconds=2)
    work(other)
    assert set(world.statuses().values()) == {TaskStatus.COMPLETED}


def test_the_batches_of_a_dead_worker_are_looked_up_by_one_sweep_and_not_by_all(
    world: World,
) -> None:
    parked(world, 2)
    store = FaultyStore(world.store)
    sweeper = world.sweeper(world.queue(store, seed=5))
    world.clock.advance(seconds=60)
    sweeper.sweep_once()
    world.queue().cancel_by_type("job")
    before = len(store.calls)

    world.clock.advance(minutes=1)
    sweeper.sweep_once()

    tasks = batch_key(only_batch(world).id)
    assert [call.key for call in store.calls[:before]].count(tasks) > 0
    assert [call.key for call in store.calls[before:]].count(tasks) == 0


def test_worker_that_returns_and_dies_again_is_detected_again(world: World) -> None:
    run, _ = parked(world, 1)
    sweeper = world.sweeper()
    world.clock.advance(seconds=60)
    assert sweeper.sweep_once().recovered == 1
    run.heartbeat.beat()
    run.claims.refresh()
    assert run.claims.all() == []
    world.clock.advance(seconds=5)
    look_into_next(run)
    live(world, run, PARK_AFTER_RUNNING_FOR)
    assert is_ahead(world)

    world.clock.advance(seconds=60)

    assert sweeper.sweep_once().recovered == 1


def test_without_a_sweeper_the_parked_tasks_of_a_dead_worker_wait_for_ten_minutes_at_most(
    world: World,
) -> None:
    parked(world, 2)
    other = world.worker(world.queue(seed=3))
    other.task("job")(world.run)

    world.clock.advance(seconds=PARK_AHEAD_BY.total_seconds())
    work(other)
    world.clock.advance(seconds=2)
    work(other)

    assert set(world.statuses().values()) == {TaskStatus.COMPLETED}


def test_the_parked_task_of_a_dead_worker_expires_in_time(world: World) -> None:
    parked(world, 1, ttl_seconds=PARK_AFTER_RUNNING_FOR.total_seconds())

    world.clock.advance(seconds=60)

    assert world.sweeper().sweep_once().expired == 1
    assert world.ready() == []


def test_a_parked_task_can_be_cancelled_and_its_handler_sees_that(world: World) -> None:
    run, _ = parked(world, 1)
    (claim,) = run.dispatcher._scheduler.waiting_claims()
    world.queue().cancel(claim.task.id)

    live(world, run, BEAT)

    assert claim.cancel_requested


def test_long_work_counts_as_running_in_the_stats(world: World) -> None:
    parked(world, 3)
    submit(world, 2, delay=timedelta(hours=1))

    found = world.queue().stats()

    assert (found.unfinished["job"].ready, found.unfinished["job"].scheduled) == (0, 2)
    assert found.running == 3
