"""A store that is away, or that refuses one batch: what a worker does meanwhile, and after that."""

import math
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Any
from unittest import mock

import pytest

from buquet import (
    Limit,
    Queue,
    StoreMisconfigured,
    StoreUnavailable,
    StoreUnclear,
    TaskStatus,
    Worker,
)
from buquet.core import transitions
from buquet.core.keys import BATCHES, WORKERS, batch_key
from buquet.core.model import Task
from buquet.testing import FakeClock, FaultyStore
from buquet.testing.faults import Call
from buquet.worker.jobs import Claim, Outcome
from buquet.worker.messages import Candidate
from buquet.worker.run.run import Run
from tests.support.helpers import World, wait_until

LOOPS = 3
"""The threads of a worker that wait for a time: poller, heartbeat, watchdog."""


class AilingStore(FaultyStore):
    """A store that asks `before` with each call: what is raised there is its answer."""

    def __init__(self, world: World) -> None:
        super().__init__(world.store)
        self.before: Callable[[Call], object] = well

    def _call[T](self, op: str, key: str, act: Callable[[], T]) -> T:
        self.before(Call(op, key))
        return super()._call(op, key, act)

    def reads_of(self, *tasks: Task) -> int:
        """Count how often the batches of tasks were read."""
        keys = [call.key for call in self.calls if call.op == "get"]
        return sum(task.batch_id in key for task in tasks for key in keys)


def well(call: Call) -> None:
    """Answer."""


def away(call: Call) -> None:
    """Refuse all calls."""
    raise StoreUnavailable(f"No route for {call}.")


def refusing(prefix: str) -> Callable[[Call], None]:
    """Refuse the calls for some keys."""
    return lambda call: away(call) if call.key.startswith(prefix) else None


@pytest.fixture
def store(world: World) -> AilingStore:
    return AilingStore(world)


def worker_on(world: World, store: AilingStore, threads: int = 1, **settings: Any) -> Worker:
    """A worker that takes its tasks for short ones, and claims ahead."""
    settings = {"sweep_interval": None} | settings
    worker = Worker(world.queue(store, seed=2), check=False, threads=threads, **settings)
    worker._registry.usage.note_duration("job", 0.001)
    return worker


def claim_all(worker: Worker) -> tuple[Run, dict[Any, Claim]]:
    """Have a worker claim what is due, without its threads: all begins, and nothing ends."""
    worker.task("job")(lambda input: input)
    run = worker._new_run()
    run.heartbeat.beat()
    look(run)
    return run, {each.task.input: each for each in run.claims.all()}


def look(run: Run) -> None:
    """Poll, and look into what was found, but run none of it."""
    run.poller.poll_once()
    while (job := run.dispatcher.next(block=False)) is not None:
        if isinstance(job, Candidate):
            run.pool.do(job)


def end(run: Run, claim: Claim) -> None:
    """Do as the thread of a handler that has returned."""
    transition = partial(transitions.complete, output="done")
    run.claims.finish(Outcome(claim, transition))


# --- stopping, and going on


@contextmanager
def at_work(worker: Worker) -> Iterator[threading.Thread]:
    thread = threading.Thread(target=worker.run, daemon=True)
    thread.start()
    try:
        yield thread
    finally:
        worker.stop(at_once=True)
        thread.join(20)
        assert not thread.is_alive()


def loops() -> set[threading.Thread]:
    """The threads of workers that would go on with their leases and sweeps."""
    names = {"buquet-heartbeat", "buquet-watchdog", "buquet-sweeper"}
    return {thread for thread in threading.enumerate() if thread.name in names}


def test_a_worker_that_stops_during_an_outage_keeps_no_task_from_others(
    world: World, store: AilingStore
) -> None:
    queue = world.queue()
    tasks = [queue.submit("job", number) for number in range(3)]
    begun, over = threading.Semaphore(0), threading.Event()
    worker = worker_on(world, store, threads=3, sweep_interval=timedelta(hours=1))

    @worker.task("job")
    def work(input: int) -> None:
        begun.release()
        over.wait(30)

    before = loops()
    with at_work(worker) as thread:
        assert all(begun.acquire(timeout=20) for _ in tasks)
        store.before = away
        told_at = world.clock.monotonic()

        worker.stop(at_once=True)
        thread.join(20)

        assert not thread.is_alive()
        assert world.clock.monotonic() - told_at < 10
        assert loops() <= before
    store.before = well
    world.clock.advance(seconds=61)
    assert world.sweeper().sweep_once().recovered == 3
    over.set()


def test_prefetched_tasks_are_released_when_store_recovers() -> None:
    world = World(FakeClock(sleeping_advances=False))
    store = AilingStore(world)
    first, *others = world.queue().submit_many([("job", number) for number in range(5)])
    begun, over = threading.Event(), threading.Event()
    worker = worker_on(world, store, lease=timedelta(hours=1))

    @worker.task("job", timeout_seconds=3600)
    def work(input: int) -> None:
        begun.set()
        over.wait()

    def is_settled() -> bool:
        # The clock counts a poller that has been woken as waiting, until its thread gets to run.
        with world.clock._moved:
            is_woken = worker._run.dispatcher.timer._woken.is_set()
            return not is_woken and world.clock._count_waiters() >= LOOPS

    def pass_time(seconds: int) -> None:
        for _ in range(seconds):
            wait_until(is_settled)
            world.clock.advance(seconds=1)
        wait_until(is_settled)

    with ExitStack() as stack:
        stack.callback(over.set)  # Last, or the handler's result would race with the shutdown.
        stack.enter_context(at_work(worker))
        # After a failed assertion the store may still be down, and then the shutdown sleeps.
        stack.callback(setattr, world.clock, "_sleeping_advances", True)
        assert begun.wait(20)
        store.before = away
        pass_time(120)  # for longer than a write is tried again and again
        assert set(world.statuses().values()) == {TaskStatus.RUNNING}
        store.before = well

        pass_time(11)  # for longer than the longest pause

        statuses = world.statuses()
    assert statuses.pop(first.id) is TaskStatus.RUNNING
    assert [statuses[task.id] for task in others] == [TaskStatus.PENDING] * 4


def test_a_drain_that_an_outage_ends_leaves_no_task_claimed(
    world: World, store: AilingStore
) -> None:
    world.queue().submit_many([("job", number) for number in range(5)])
    worker = worker_on(world, store)

    @worker.task("job")
    def work(input: int) -> None:
        store.before = refusing(WORKERS)
        world.clock.advance(seconds=40)  # more than half of the lease: a heartbeat is due

    with pytest.raises(StoreUnavailable):
        worker.drain()

    assert sorted(world.statuses().values()) == [TaskStatus.COMPLETED] + [TaskStatus.PENDING] * 4


# --- one batch


def test_a_batch_that_was_deleted_under_its_worker_is_let_go_of(
    world: World, store: AilingStore
) -> None:
    world.queue().submit_many([("job", number) for number in range(3)], max_retries=0)
    worker = worker_on(world, store)
    worker.task("job")(lambda input: input)
    run = worker._new_run()
    run.heartbeat.beat()
    run.poller.poll_once()
    run.pool.do(run.dispatcher.next(block=False))
    claim = run.dispatcher.next(block=False)  # the others are claimed one by one
    key = batch_key(claim.task.batch_id)
    world.store.delete([key, *world.ready()])
    store.calls.clear()

    end(run, claim)
    for _ in range(20):
        if (job := run.dispatcher.next(block=False)) is not None:
            run.pool.do(job)

    assert [call.op for call in store.calls if call.key == key] == ["put", "get", "get"]
    assert not run._context.batches.get(claim.task.batch_id)


def test_unwritable_batch_does_not_cost_other_tasks_their_lease(
    world: World, store: AilingStore
) -> None:
    queue = world.queue()
    bad, _ = queue.submit_many([("job", "bad"), ("job", "beside it")])
    good = queue.submit("job", "good")
    run, claims = claim_all(worker_on(world, store))
    key = batch_key(bad.batch_id)
    sound = world.store.get(key)
    assert sound is not None
    world.store.put(key, b"{")
    queue.cancel(good.id)

    def return_meanwhile(call: Call) -> None:
        if call == Call("get", key):
            store.before = well
            end(run, claims["bad"])

    store.before = return_meanwhile
    begun = world.clock.monotonic()
    run.claims.refresh()

    assert world.clock.monotonic() - begun < 5
    assert claims["good"].cancel_requested

    world.store.put(key, sound.body)
    assert run.claims.seconds_until_flush() == 1
    world.clock.advance(seconds=1)
    run.claims.flush()
    assert queue.get(bad.id).output == "done"
    assert claims["beside it"] in run.claims.all()
    assert run.claims.count_batches_with_unwritten_results() == 0


@pytest.mark.parametrize("refused", ["first", "second"])
def test_unreadable_batch_does_not_block_cancellation_of_other_tasks(
    world: World, store: AilingStore, refused: str
) -> None:
    queue = world.queue()
    tasks = {name: queue.submit("job", name) for name in ("first", "second")}
    run, claims = claim_all(worker_on(world, store, threads=2))
    for task in tasks.values():
        queue.cancel(task.id)

    def give_up_after_long(call: Call) -> None:
        if call.key == batch_key(tasks[refused].batch_id):
            world.clock.advance(seconds=31)  # then the lease must be renewed before all else
            away(call)

    store.before = give_up_after_long
    for _ in range(2):
        run.heartbeat.beat()
        run.claims.refresh()

    told = {name for name, claim in claims.items() if claim.cancel_requested}
    assert told == {"first", "second"} - {refused}


def test_a_result_that_could_not_be_written_is_written_while_another_task_runs_on(
    world: World, store: AilingStore
) -> None:
    queue = world.queue()
    short, long = queue.submit_many([("job", "short"), ("job", "long")])
    run, claims = claim_all(worker_on(world, store))
    store.before = refusing(BATCHES)
    end(run, claims["short"])
    store.before = well
    assert queue.get(short.id).status is TaskStatus.RUNNING

    run.heartbeat.beat()
    run.claims.refresh()

    assert [each.event for each in queue.get(short.id).history] == [
        "created",
        "claimed",
        "completed",
    ]
    assert queue.get(long.id).status is TaskStatus.RUNNING
    assert run.claims.all() == [claims["long"]]


# --- heartbeats


class Countdown:
    """Tells a poll loop to stop after so many polls."""

    def __init__(self, run: Run, polls: int) -> None:
        self.left = polls
        self._run = run

    def __call__(self) -> bool:
        self._run.timer.wake()  # so that it makes no pause
        self.left = max(self.left - 1, 0)
        return self.left == 0


class Beats:
    """The event of a heartbeat, for so many beats: whoever waits for it has the clock move."""

    def __init__(self, run: Run, clock: FakeClock, count: int) -> None:
        self.was_lapsed: list[bool] = []
        """Whether the lease had lapsed by the time of each beat."""
        self._run = run
        self._clock = clock
        self._count = count

    def wait(self, timeout: float | None = None) -> bool:
        """Let the time until the next beat pass."""
        self._clock.advance(seconds=timeout or 0)
        self.was_lapsed.append(self._run.lease.has_lapsed(self._clock.now()))
        self._run.heartbeat._is_stopped = is_over = len(self.was_lapsed) > self._count
        return is_over

    def clear(self) -> None:
        pass

    def run(self) -> None:
        self._run.heartbeat._woken = self
        with mock.patch("buquet.worker.liveness.heartbeat.REMOTE_CONTROL_GAP_SECONDS", math.inf):
            self._run.heartbeat.read_control_now()  # no further read is due between beats
            self._run.heartbeat.run(self._run.claims)


def test_after_a_heartbeat_that_took_long_the_next_comes_in_time_for_the_lease(
    world: World, store: AilingStore
) -> None:
    run, _ = claim_all(worker_on(world, store))

    def take_long_once(call: Call) -> None:
        if call.op == "put":
            store.before = well
            world.clock.advance(seconds=42)

    store.before = take_long_once
    beats = Beats(run, world.clock, 3)
    beats.run()

    assert beats.was_lapsed == [False] * 4


def test_due_tasks_are_not_reread_while_heartbeats_fail(world: World, store: AilingStore) -> None:
    run, _ = claim_all(worker_on(world, store))
    world.clock.advance(seconds=31)  # less than half of the lease is left: it allows no claims
    tasks = [world.queue(seed=seed).submit("job", seed) for seed in (7, 8, 9)]
    store.calls.clear()

    for _ in range(40):
        world.clock.advance(seconds=0.1)
        look(run)
    assert store.reads_of(*tasks) == 0

    run.heartbeat.beat()
    world.clock.advance(seconds=5)
    look(run)
    assert {world.statuses()[task.id] for task in tasks} == {TaskStatus.RUNNING}


def test_shutdown_on_slow_failing_store_does_not_wait_per_batch(
    world: World, store: AilingStore
) -> None:
    queue = world.queue()
    for number in range(20):
        queue.submit("job", number)
    run, claims = claim_all(worker_on(world, store, threads=20))
    assert len(claims) == 20

    def time_out(call: Call) -> None:
        world.clock.advance(seconds=15)
        away(call)

    store.before = time_out
    begun = world.clock.monotonic()
    run.claims.release(run.dispatcher.close())
    run.stopper.release_remaining_claims()

    assert world.clock.monotonic() - begun <= 4 * 15
    assert run.claims.count_batches_with_unwritten_results() == 20


def test_a_redirect_by_a_proxy_ends_neither_the_heartbeat_nor_the_polls(
    world: World, store: AilingStore
) -> None:
    run, _ = claim_all(worker_on(world, store))
    was = run.lease.expires_at

    def redirect_once(call: Call) -> None:
        store.before = well
        raise StoreMisconfigured("The bucket is in another region.")

    store.before = redirect_once
    Beats(run, world.clock, 3).run()
    assert run.lease.expires_at > was

    def redirect(call: Call) -> None:
        raise StoreMisconfigured("The bucket is in another region.")

    store.before = redirect
    polls = Countdown(run, 3)
    run.poller.run(polls, lambda scan: scan())
    assert run.poller.problems
    assert polls.left == 0


@pytest.mark.long
def test_a_result_outlasts_a_week_of_outage(world, store, caplog):
    caplog.set_level("ERROR", "buquet")
    task = world.queue().submit("job", 1)
    run, claims = claim_all(worker_on(world, store))
    store.before = away
    end(run, claims[1])

    for _ in range(7 * 24 * 7):  # more failures than a float has exponents
        world.clock.advance(hours=1 / 7)
        run.poller.step()
    assert 0 < run.claims.seconds_until_flush() <= 10
    store.before = well
    world.clock.advance(seconds=10)
    run.poller.step()

    assert world.queue().get(task.id).output == "done"


@pytest.mark.long
def test_after_a_year_of_idling_a_poll_comes_as_soon_as_ever(world, store):
    run, _ = claim_all(worker_on(world, store))

    for _ in range(365 * 3):  # more polls than a float has exponents
        world.clock.advance(hours=8)
        run.heartbeat.beat()
        run.poller.step()
    task = world.queue().submit("job", 1)
    world.clock.advance(seconds=5)
    run.poller.step()

    assert run.dispatcher.next(block=False).entry.batch_id == task.id


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"limit": Limit("one", concurrency=1)}])
@pytest.mark.parametrize("is_applied", [False, True])
def test_a_drain_that_returns_after_a_failed_request_has_run_every_task(options, is_applied):
    runs_by_drain = []
    for number in range(1, 40):
        queue, runs = Queue(store := FaultyStore(World().store)), []
        worker = Worker(queue, check=False)
        worker.task("job", **options)(runs.append)
        queue.submit_many([("job", each) for each in range(4)])
        if is_applied:
            store.fail_after(len(store.calls) + number, StoreUnclear("timeout"))
        else:
            store.fail_before(len(store.calls) + number, StoreUnavailable("refused"))
        with suppress(StoreUnavailable):
            worker.drain()
            runs_by_drain.append(tuple(runs))

    assert set(runs_by_drain) == {(0, 1, 2, 3)}
    assert len(runs_by_drain) > 30


def test_an_unclear_claim_ends_though_its_deadline_passes_before_the_next_read(world, store):
    def lose_the_answer(call):
        if call.op == "put" and call.key.startswith(BATCHES):
            store.fail_after(len(store.calls) + 1, StoreUnclear("timeout"))
            store.before = away

    worker = worker_on(world, store, sweep_interval=60)
    worker.on_expired(lambda _: None)
    task = world.queue().submit("job", ttl=2)
    store.before = lose_the_answer
    run, claims = claim_all(worker)
    assert (claims, world.queue().get(task.id).status) == ({}, "running")

    store.before = well
    world.clock.advance(15)
    look(run)

    assert world.queue().get(task.id).status == "expired"


def test_a_drain_runs_the_other_batches_if_one_stays_unavailable(world, store):
    first, *_ = map(partial(world.queue().submit, "job"), range(3))
    store.before = lambda call: away(call) if first.batch_id in call.key else None
    worker, runs = worker_on(world, store), []
    worker.task("job")(runs.append)

    worker.drain()

    assert runs == [1, 2]


def test_a_jump_of_a_fake_clock_is_no_outage(world, store):
    queue = world.queue()
    task = queue.submit("job", max_retries=0)
    claim_all(worker_on(world, store))  # this worker then dies
    heir = world.worker(threads=1, sweep_interval=10)
    with at_work(heir):
        world.clock.await_waiters(LOOPS + 2)  # also the sweeper and the expiry thread

        world.clock.advance(hours=1)

        wait_until(lambda: queue.get(task.id).status is TaskStatus.FAILED)
