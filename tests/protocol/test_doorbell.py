"""Each write that makes a task available rings, and no ring does a writer any harm."""

import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from buquet import Queue, RescheduleError, StoreUnavailable
from buquet.concurrency.threads import call_in_thread
from buquet.core.keys import DOORBELL
from buquet.errors import StoreAccessDenied
from buquet.ledger.doorbell import PAUSE_AFTER_REFUSAL_SECONDS
from buquet.store import MemoryStore
from buquet.store.patience import RetryTimer
from buquet.testing import FakeClock
from tests.support.held_tasks import hold, parked
from tests.support.helpers import World, wait_until
from tests.support.processes import finishes_in_child
from tests.support.stub import Stub, error, written

MINUTE = timedelta(minutes=1)


class Bucket(MemoryStore):
    """Notes the requests for the doorbell, and keeps to `give_up_after` as S3 does."""

    def __init__(self, clock=None, *, give_up_after=None):
        super().__init__(clock)
        self.give_up_after = give_up_after
        self.requests = {"get": [], "put": []}
        self.troubles = {}

    def get(self, key, **conditions):
        self._request("get", key)
        return MemoryStore.get(self, key, **conditions)

    def put(self, key, body, **conditions):
        self._request("put", key)
        self._is_putting.value = True
        try:
            return super().put(key, body, **conditions)
        finally:
            self._is_putting.value = False

    _is_putting = threading.local()
    """A `put` of a store in memory calls its `get`, which is no request."""

    def _request(self, operation, key):
        if getattr(self._is_putting, "value", False):
            return
        if RetryTimer(self.clock, self.give_up_after).is_over:
            raise StoreUnavailable("The time is up.")
        if key == DOORBELL:
            self.requests[operation].append(self.clock.monotonic())
            self.troubles.get(operation, lambda: None)()

    @property
    def rings(self):
        return self.requests["put"]


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(
        "buquet.ledger.doorbell.RING_TIMEOUT_SECONDS", 30
    )  # the machine may be busy
    world = World()
    world.store = Bucket(world.clock)
    return world


def raising(problem):
    def act(*_):
        raise problem

    return act


# --- who rings. Each function prepares a queue, and returns the write.


def submit(world, queue, **options):
    return lambda: queue.submit("ok", **options)


def submit_many(world, queue):
    return lambda: queue.submit_many([("ok", 1), ("ok", 2)])


def coalesced(world, queue):
    return lambda: Queue(world.store, coalesce=True).submit("ok")


def delayed(world, queue):
    return submit(world, queue, delay=59 * MINUTE)


def unique(world, queue):
    return submit(world, queue, unique="key")


def unique_again(world, queue):
    queue.cancel(queue.submit("ok", unique="key").id)
    return unique(world, queue)


def debounce(world, queue):
    queue.submit("ok", 1, unique="key", delay=600 * MINUTE)
    return submit(world, queue, unique="key", on_conflict="debounce", delay=MINUTE)


def drained(world, queue, handler):
    worker = world.worker(queue)
    worker.task("job")(handler)
    return worker.drain


def retry(world, queue):
    queue.submit("job")
    return drained(world, queue, raising(ValueError("again")))


def reschedule(world, queue):
    queue.submit("job")
    return drained(world, queue, raising(RescheduleError(600)))


def release(world, queue):
    queue.submit("job")
    run = hold(queue)
    return lambda: run.claims.release(run.claims.all())


def release_of_parked_work(world, queue):
    run, _ = parked(world)
    return lambda: run.claims.release(run.claims.all())


def run_now(world, queue):
    task = queue.submit("ok", delay=600 * MINUTE)
    return lambda: queue.run_now(task.id)


def replay(world, queue):
    task = queue.submit("job", max_retries=0)
    drained(world, queue, raising(ValueError("no")))()
    return lambda: queue.replay(task.id)


def resubmit(world, queue):
    task = queue.cancel(queue.submit("ok").id)
    return lambda: queue.resubmit(task.id)


def unblocking(world, queue):
    queue.submit("elsewhere", depends_on=queue.submit("ok"))
    return world.worker(queue).drain


def run_of_a_schedule(world, queue):
    queue.schedules.save("hourly", "ok", every=60 * MINUTE)
    return lambda: queue.schedules.plan(60 * MINUTE)


def waiting_with_a_deadline(world, queue):
    return submit(world, queue, depends_on=queue.submit("ok"), ttl_seconds=600)


def waiting(world, queue):
    return submit(world, queue, depends_on=queue.submit("ok"))


def duplicate(world, queue):
    queue.submit("ok", unique="key")
    return unique(world, queue)


def completion(world, queue):
    queue.submit("ok")
    return world.worker(queue).drain


def rings_of(world, prepare):
    write = prepare(world, world.queue())
    world.clock.advance(seconds=10)  # no ring of the preparation covers it
    world.store.rings.clear()
    write()
    return len(world.store.rings)


@pytest.mark.parametrize(
    "prepare",
    [
        *(submit, submit_many, coalesced, delayed, unique, unique_again, debounce, retry),
        *(reschedule, release, release_of_parked_work, run_now, replay, resubmit, unblocking),
        *(run_of_a_schedule, waiting_with_a_deadline),
    ],
)
def test_a_write_that_makes_a_task_available_has_rung_when_it_returns(world, prepare):
    assert rings_of(world, prepare) == 1


@pytest.mark.parametrize("prepare", [waiting, duplicate, completion])
def test_a_write_that_leaves_workers_nothing_to_do_does_not_ring(world, prepare):
    assert rings_of(world, prepare) == 0


def test_parking_does_not_ring(world):
    begun = world.clock.monotonic()

    parked(world)

    assert world.store.rings == [begun]  # for the submit


def test_the_entry_is_there_when_the_doorbell_rings(world):
    entries = []
    world.store.troubles["put"] = lambda: entries.extend(world.ready())

    world.queue().submit("ok")

    assert entries == world.ready() != []


# --- rings that fail


def test_eight_threads_that_may_not_read_ring_once_a_second_at_most(world, caplog):
    world.store.troubles["get"] = raising(StoreAccessDenied("No."))
    queue = world.queue()

    with ThreadPoolExecutor(8) as pool:
        for _ in range(12):
            list(pool.map(queue.submit, ["ok"] * 8))
            world.clock.advance(seconds=0.25)

    assert [later - earlier for earlier, later in pairwise(world.store.rings)] == [1, 1]
    assert len(world.store.requests["get"]) == 1
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING]


def test_a_denied_ring_warns_once_and_is_not_repeated_for_ten_minutes(world, caplog):
    world.store.troubles["put"] = raising(StoreAccessDenied("No."))
    queue = world.queue()

    for _ in range(10):
        queue.submit("ok")
        world.clock.advance(seconds=PAUSE_AFTER_REFUSAL_SECONDS / 10)

    assert len(world.ready()) == 10
    assert len(world.store.rings) == len(world.store.requests["get"]) == 1
    assert [each.levelname for each in caplog.records] == ["WARNING"]
    assert "Could not ring the doorbell" in caplog.text

    queue.submit("ok")
    assert len(world.store.rings) == 2


@pytest.mark.parametrize("give_up_after", [None, 60])
def test_a_failing_ring_is_sent_once_and_fails_no_submit(give_up_after):
    class Failing(Stub):
        def choose(self, request):
            if request.url.endswith(DOORBELL):
                return error(503, "SlowDown")
            return written() if request.method == "PUT" else error(404, "NoSuchKey")

    stub = Failing()

    Queue(stub.store(give_up_after=give_up_after)).submit("ok")

    assert [each.method for each in stub.requests if DOORBELL in each.url] == ["GET", "PUT"]
    assert stub.clock.slept == []


@pytest.fixture
def hanging():
    """Make a bucket that never responds to requests for the doorbell."""
    is_over = threading.Event()

    def make(**options):
        bucket = Bucket(**options)
        bucket.troubles["get"] = bucket.troubles["put"] = is_over.wait
        return bucket

    yield make
    is_over.set()


def one(queue):
    return [queue.submit("ok")]


def many_batches(queue):
    return queue.submit_many([("ok", number) for number in range(60)], batch_size=1)


def coalesced_threads(queue):
    with queue.batching(), ThreadPoolExecutor(8) as pool:
        return list(pool.map(queue.submit, ["ok", "email"] * 4))


@pytest.mark.long
@pytest.mark.parametrize(("give_up_after", "most"), [(None, 1), (0.5, 0.5)])
@pytest.mark.parametrize("act", [one, many_batches, coalesced_threads])
def test_a_hanging_ring_neither_fails_a_submit_nor_holds_it_long(hanging, act, give_up_after, most):
    queue = Queue(hanging(clock=FakeClock(), give_up_after=give_up_after))
    waits = []

    def time_out(seconds):
        waits.append((threading.current_thread(), seconds))
        wait_until(lambda: queue.store.requests["get"])
        raise TimeoutError

    def start_ring(*arguments, **options):
        call_in_thread(*arguments, **options)
        return SimpleNamespace(result=time_out)

    with patch("buquet.ledger.doorbell.call_in_thread", start_ring):
        tasks = act(queue)
        wait_count = len(waits)
        queue.submit("ok")

    assert all(queue.get(task.id).status == "pending" for task in tasks)
    assert len(queue.store.requests["get"]) == 1
    # No thread waits twice, and after one timeout no later submit waits at all.
    assert len(waits) == len(dict(waits)) == wait_count
    # The next combined write may linger for a quarter of this time.
    assert 1.25 * max(seconds for _, seconds in waits) < most


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_child_rings_that_was_forked_during_a_ring(world):
    queue, is_ringing, is_forked = world.queue(), threading.Event(), threading.Event()
    world.store.troubles["get"] = lambda: is_ringing.set() or is_forked.wait()
    parent = threading.Thread(target=queue.submit, args=["ok"])
    parent.start()
    assert is_ringing.wait(30)

    def ring():
        world.store.troubles.clear()
        queue.submit("ok")
        assert len(world.store.rings) == 1

    try:
        assert finishes_in_child(ring)
    finally:
        is_forked.set()
        parent.join()
