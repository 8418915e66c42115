"""A store that stops honouring conditions under a running worker, and stores that only seem to."""

import threading
from datetime import timedelta
from unittest.mock import patch

import pytest

from buquet import Queue, StoreUnavailable, StoreUnclear, StoreUnsuitable, Worker
from buquet.core.keys import BATCHES, WORKERS, batch_key
from buquet.store import Conflict, MemoryStore
from buquet.store.check import PREFIX
from buquet.testing import FaultyStore
from tests.support.helpers import work

SECOND = timedelta(seconds=1)


class Ceph(MemoryStore):
    """With versions, it takes every object for missing when it tests a condition."""

    has_versions = False

    def put(self, key, body, *, if_match=None, if_absent=False):
        if self.has_versions:
            return Conflict() if if_match else super().put(key, body)
        return super().put(key, body, if_match=if_match, if_absent=if_absent)


def test_a_worker_stops_at_the_first_result_that_is_refused(monkeypatch):
    monkeypatch.setattr("buquet.worker.run.stopping.FINAL_WRITES_SECONDS", 0)
    store, runs = Ceph(), []
    queue = Queue(store)
    worker = Worker(queue, lease=timedelta(hours=1), sweep_interval=None)

    @worker.task("job")
    def job(input):
        runs.append(input)
        store.has_versions = True

    queue.submit("job", 1)

    with pytest.raises(StoreUnsuitable, match="versioning"):
        worker.run()

    assert runs == [1]
    assert store.list(PREFIX) == []


def test_an_idle_worker_stops_at_its_next_heartbeat():
    store = Ceph()
    worker = Worker(Queue(store), lease=SECOND)
    worker.task("job")(lambda input: None)
    worker.on_startup(lambda: setattr(store, "has_versions", True))

    with pytest.raises(StoreUnsuitable, match="versioning"):
        worker.run()


class Ailing(FaultyStore):
    """Honours conditions, but answers the first updates under a prefix with `answer`."""

    def __init__(self, prefix, answer, trouble=None):
        super().__init__(MemoryStore())
        self.prefix, self.answer, self.trouble = prefix, answer, trouble
        self.refusals, self.checked_keys, self.has_recovered = 0, set(), threading.Event()

    def put(self, key, body, **condition):
        if key.startswith(PREFIX):
            self.checked_keys.add(key)
            if self.refusals and isinstance(self.trouble, Exception):
                raise self.trouble
        elif key.startswith(self.prefix) and condition.get("if_match"):
            if self.refusals < 5:
                self.refusals += 1
                if isinstance(self.answer, Exception):
                    raise self.answer
                return self.answer
            self.has_recovered.set()
        return super().put(key, body, **condition)

    def get(self, key, **options):
        is_stale = self.refusals and self.trouble == "stale" and key.startswith(PREFIX)
        return None if is_stale else super().get(key, **options)

    def run_a_task(self, **settings):
        queue = Queue(self)
        worker = Worker(queue, lease=60 * SECOND, sweep_interval=None, **settings)
        worker.task("job")(lambda input: self.prefix == BATCHES or self.has_recovered.wait(30))
        task = queue.submit("job")
        with patch("buquet.worker.liveness.heartbeat.BEATS_PER_LEASE", 300):
            worker.run(burst=True)
        assert self.has_recovered.is_set()
        assert queue.get(task.id).status == "completed"


@pytest.mark.parametrize(
    ("prefix", "trouble"),
    [
        (WORKERS, None),
        (BATCHES, None),
        (BATCHES, "stale"),
        (BATCHES, StoreUnavailable("It is away.")),
        (BATCHES, StoreUnclear("The response is lost.")),
    ],
    ids=str,
)
def test_a_worker_goes_on_unless_the_check_shows_a_broken_condition(prefix, trouble):
    store = Ailing(prefix, Conflict(), trouble)

    store.run_a_task()

    assert len(store.checked_keys) > 1


def test_an_unclear_write_is_no_reason_for_a_check():
    store = Ailing(BATCHES, StoreUnclear("The response is lost."))

    store.run_a_task()

    assert len(store.checked_keys) == 1


def test_a_worker_without_checks_makes_none():
    store = Ailing(BATCHES, Conflict())

    store.run_a_task(check=False)

    assert not store.checked_keys


def test_a_lost_race_is_no_reason_for_a_check():
    store = Ailing("nothing/", None)
    queue = Queue(store)
    worker = Worker(queue)
    task = queue.submit("job")
    key = batch_key(task.batch_id)

    @worker.task("job")
    def rewrite_own_batch(input):
        store.put(key, store.get(key).body)

    work(worker)

    assert queue.get(task.id).status == "completed"
    assert len(store.checked_keys) == 1
