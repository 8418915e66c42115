"""A store that answers reads and refuses what a worker writes, for now or for good."""

import logging
import threading
from typing import Any

import pytest

from buquet import RetryPolicy, StoreError, StoreRefused, TaskStatus, Worker
from buquet.core.keys import BATCHES
from buquet.store import Conflict
from buquet.testing import FaultyStore
from buquet.testing.faults import Call
from buquet.worker.claim.claims import Claims
from buquet.worker.run.poller import Poller
from tests.support.helpers import World, wait_until, work

WORDS = "The store answered 507: InsufficientStorage"


class Refusing(FaultyStore):
    """A store that refuses to change a batch as long as it is asked to."""

    is_refusing = True
    largest: float = 0
    """Above so many bytes it refuses a batch for good."""

    def put(
        self, key: str, body: bytes, *, if_match: str | None = None, if_absent: bool = False
    ) -> str | Conflict:
        if key.startswith(BATCHES) and self.is_refusing:
            self.calls.append(Call("put", key))
            raise StoreError(WORDS)
        if key.startswith(BATCHES) and 0 < self.largest < len(body):
            self.calls.append(Call("put", key))
            raise StoreRefused("The store answered 413: EntityTooLarge")
        return super().put(key, body, if_match=if_match, if_absent=if_absent)

    @property
    def writes(self) -> int:
        """How often a batch was written, or was to be."""
        return sum(call.op == "put" and call.key.startswith(BATCHES) for call in self.calls)


@pytest.fixture
def store(world: World) -> Refusing:
    return Refusing(world.store)


def test_a_worker_whose_claims_are_refused_says_so_once_and_waits(
    world: World, store: Refusing, caplog: pytest.LogCaptureFixture
) -> None:
    for seed in range(40):
        world.queue(seed=seed).submit("ok")
    worker = world.worker(world.queue(store, seed=99), threads=2, sweep_interval=None)
    run = worker._new_run()
    run.heartbeat.beat()

    for _ in range(60):
        run.poller.poll_once()
        while (job := run.dispatcher.next(block=False)) is not None:
            run.pool.do(job)
        world.clock.advance(seconds=0.5)
    run.heartbeat.beat()

    said = [each for each in caplog.messages if "is not accepting claims" in each]
    assert len(said) == 1
    assert WORDS in said[0]
    assert store.writes <= 8  # in 30 seconds, with 40 batches

    store.is_refusing = False
    world.clock.advance(seconds=11)
    run.poller.poll_once()
    while (job := run.dispatcher.next(block=False)) is not None:
        run.pool.do(job)
    assert len(world.runs) == 40


def test_burst_with_refused_claims_ends_with_the_store_error(world: World, store: Refusing) -> None:
    world.queue().submit("ok")

    with pytest.raises(StoreError, match="507"):
        world.worker(world.queue(store, seed=2)).run(burst=True)

    assert set(world.statuses().values()) == {TaskStatus.PENDING}


def test_burst_raises_for_a_claim_that_is_refused_while_it_checks_for_errors(
    world: World, store: Refusing, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.queue().submit("ok")
    worker = world.worker(world.queue(store, seed=2))
    is_claiming, has_checked = threading.Event(), threading.Event()
    put, is_done, problem = store.put, Poller._is_burst_done, Claims.problem

    def put_after_the_check(key, body, **conditions):
        if key.startswith(BATCHES):
            is_claiming.set()
            assert has_checked.wait(30)
        return put(key, body, **conditions)

    def check_during_the_claim(self):
        assert is_claiming.wait(30)
        return is_done(self)

    def check_and_stall(self, **options):
        found = problem(self, **options)
        has_checked.set()
        wait_until(worker._run.dispatcher.is_idle)
        return found

    monkeypatch.setattr(store, "put", put_after_the_check)
    monkeypatch.setattr(Poller, "_is_burst_done", check_during_the_claim)
    monkeypatch.setattr(Claims, "problem", check_and_stall)

    with pytest.raises(StoreError, match="507"):
        worker.run(burst=True)


def test_a_result_waits_for_as_long_as_the_store_refuses_it(world: World, store: Refusing) -> None:
    task = world.queue().submit("job")
    store.is_refusing = False
    calls: list[int] = []
    worker = Worker(world.queue(store, seed=2), check=False)

    @worker.task("job")
    def handler(input: object) -> str:
        calls.append(1)
        store.is_refusing = True
        return "kept"

    run = worker._new_run()
    run.heartbeat.beat()
    run.poller.poll_once()
    while (job := run.dispatcher.next(block=False)) is not None:
        run.pool.do(job)
    for _ in range(600):  # for ten minutes
        world.clock.advance(seconds=1)
        run.claims.flush()
        if run.lease.expires_at - world.clock.now() < run.lease.span / 2:
            run.heartbeat.beat()
    assert run.claims.count_batches_with_unwritten_results() == 1

    store.is_refusing = False
    world.clock.advance(seconds=11)
    run.claims.flush()

    assert world.queue().get(task.id).output == "kept"
    assert len(calls) == 1


SOON = RetryPolicy(initial_seconds=1, jitter=0)


def test_results_that_are_too_large_together_cost_only_those_that_do_not_fit(
    world: World, store: Refusing, caplog: pytest.LogCaptureFixture
) -> None:
    store.is_refusing, store.largest = False, 360_000
    tasks = world.queue().submit_many(
        [("job", number) for number in range(10)], max_retries=1, retry_policy=SOON
    )
    worker = Worker(world.queue(store, seed=2), check=False)
    worker.task("job")(lambda input: "x" * 60_000)

    for _ in range(5):
        worker.drain()
        world.clock.advance(seconds=5)

    found = [world.queue().get(task.id) for task in tasks]
    completed = [task for task in found if task.status is TaskStatus.COMPLETED]
    failed = [task for task in found if task.status is TaskStatus.FAILED]
    assert (len(completed), len(failed)) == (5, 5)
    assert {task.attempt for task in failed} == {2}
    assert all("413: EntityTooLarge" in task.last_error for task in failed)
    assert sum(each.levelno == logging.ERROR for each in caplog.records) == 5
    assert caplog.text.count("will be retried") == 5


def test_a_drain_whose_results_are_refused_for_long_raises_and_does_not_go_on_for_ever(
    world: World, store: Refusing
) -> None:
    world.queue().submit("job")
    store.is_refusing = False
    worker = Worker(world.queue(store, seed=2), check=False)

    def handler(input: Any) -> None:
        store.is_refusing = True

    worker.task("job")(handler)
    begun = world.clock.monotonic()

    with pytest.raises(StoreError, match="507"):
        worker.drain()

    assert 30 < world.clock.monotonic() - begun < 120


@pytest.mark.parametrize("output", ["small", "x" * 70_000], ids=["small", "large"])
@pytest.mark.parametrize("tasks", [1, 3])
@pytest.mark.parametrize("refusals", [1, 2, 3, 4, 7])
@pytest.mark.parametrize("run", [work, Worker.drain])
def test_transient_refusal_neither_fails_nor_repeats_a_task(world, run, refusals, tasks, output):
    left, calls = [], []

    class Moody(FaultyStore):
        def put(self, key, body, **conditions):
            if left and body and not key.startswith("workers/"):
                raise left.pop()
            return super().put(key, body, **conditions)

    submitted = world.queue().submit_many([("job", n) for n in range(tasks)], max_retries=0)
    worker = Worker(world.queue(Moody(world.store), seed=2), check=False)

    @worker.task("job")
    def handler(input):
        if not calls:
            left.extend([StoreRefused("The store answered 400")] * refusals)
        calls.append(input)
        return output

    run(worker)

    assert [world.queue().get(task.id).output for task in submitted] == [output] * tasks
    assert (sorted(calls), left) == (list(range(tasks)), [])


@pytest.mark.parametrize(("refusals", "status"), [(1, "completed"), (9, "failed")])
def test_a_large_input_is_read_again_after_a_refusal(world, refusals, status):
    left = [StoreRefused("The store answered 400")] * refusals

    class Moody(FaultyStore):
        def get(self, key, **options):
            if left and key.startswith("payloads/"):
                raise left.pop()
            return super().get(key, **options)

    task = world.queue().submit("job", "x" * 70_000, max_retries=0)
    worker = Worker(world.queue(Moody(world.store), seed=2), check=False)
    worker.task("job")(lambda input: len(input))  # noqa: PLW0108 -- for its signature

    worker.drain()

    assert world.queue().get(task.id).status == status


def test_worker_fails_the_attempt_when_only_its_result_is_refused_three_times(world):
    # The refusals run out, so that a worker that keeps sending the result doesn't hang the test.
    refusals = [StoreRefused("The store answered 400")] * 10

    class RefusesResult(FaultyStore):
        def put(self, key, body, **conditions):
            if refusals and b"unwelcome" in body:
                raise refusals.pop()
            return super().put(key, body, **conditions)

    task = world.queue().submit("job", max_retries=0)
    worker = Worker(world.queue(RefusesResult(world.store), seed=2), check=False)
    worker.task("job")(lambda input: "unwelcome")

    work(worker)

    task = world.queue().get(task.id)
    assert task.status is TaskStatus.FAILED
    assert "its result could not be stored" in task.last_error
    assert len(refusals) == 10 - 3
