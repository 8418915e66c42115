"""Many threads submit and run tasks through one `Queue`, and nothing is lost or counted twice.

This matters most on free-threaded Python, where the threads really run at the same time.
"""

import logging
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from buquet import Limit, PermanentError, Queue, RetryPolicy, Worker
from buquet.testing.conformance import at_once
from tests.support.helpers import wait_until
from tests.support.metrics import Meter, sample

pytestmark = [
    pytest.mark.long,
    pytest.mark.free_threaded,
    pytest.mark.parametrize("store", ["memory", "sqlite"], indirect=True),
]

WORKER_THREADS = 32
SUBMITTING_THREADS = 16
TASKS_PER_THREAD = 30
TASKS = SUBMITTING_THREADS * TASKS_PER_THREAD
PATIENCE_SECONDS = 300


@pytest.fixture
def worker(store, caplog):
    """A worker with many threads. It must log no error, except those of failed tasks."""
    yield Worker(Queue(store), threads=WORKER_THREADS)

    errors = [each for each in caplog.get_records("call") if each.levelno >= logging.ERROR]
    assert [each.message for each in errors if "failed permanently" not in each.message] == []


@contextmanager
def running(worker):
    """Run a worker during the block, and yield the future of its report."""
    with ThreadPoolExecutor(1) as pool:
        report = pool.submit(worker.run)
        try:
            yield report
        finally:
            worker.stop()
        report.result(PATIENCE_SECONDS)


def submit_from_all_threads(submit):
    """Call `submit` with each number below `TASKS`, and return the results."""

    def submit_share(first):
        return [submit(number) for number in range(first, TASKS, SUBMITTING_THREADS)]

    shares = at_once(submit_share, SUBMITTING_THREADS)
    return [result for share in shares for result in share]


def record_ids(register_hook):
    """Register a hook, and return the list to which it adds the id of each task."""
    ids = []
    register_hook(lambda task, *_: ids.append(task.id))
    return ids


class Overlaps:
    """Measures how many handlers run at the same time, by key."""

    def __init__(self):
        self.most = Counter()
        self._running = Counter()
        self._lock = threading.Lock()

    def run(self, key):
        with self._lock:
            self._running[key] += 1
            self.most[key] = max(self.most[key], self._running[key])
        threading.Event().wait(0.001)  # gives other handlers time to overlap with this one
        with self._lock:
            self._running[key] -= 1


def test_every_task_runs_once_and_is_counted_once(worker):
    queue = worker.queue
    meter = Meter("crowd")
    durations_before = sample("task_duration_seconds_count", "crowd")
    runs = []
    worker.task("crowd")(runs.append)
    started = record_ids(worker.on_start)
    succeeded = record_ids(worker.on_success)

    with running(worker) as report:
        ids = submit_from_all_threads(lambda number: queue.submit("crowd", number).id)
        wait_until(lambda: len(succeeded) >= TASKS, PATIENCE_SECONDS)

    assert sorted(runs) == list(range(TASKS))
    assert sorted(started) == sorted(succeeded) == sorted(ids)
    assert sorted(task.id for task in queue.list("completed")) == sorted(ids)
    # A prefetched task that waits long for a thread is released, and claimed again.
    stored = Counter(each.event for task in queue.list("completed") for each in task.history)
    assert stored.pop("created") == TASKS
    assert report.result().done == stored
    assert meter.changes() == {"submitted": TASKS, **stored}
    assert sample("task_duration_seconds_count", "crowd") - durations_before == TASKS
    assert sample("tasks_running", "crowd") == 0
    ended = worker._run.heartbeat._ended_per_minute(queue.now())
    assert sum(minute.completed for minute in ended) == TASKS


def test_retries_and_failures_call_their_hooks_once(worker):
    queue = worker.queue
    meter = Meter("flaky")
    errors = record_ids(worker.on_error)
    retried = record_ids(worker.on_retry)
    failed = record_ids(worker.on_failed)

    @worker.task("flaky", retry_policy=RetryPolicy(initial_seconds=0.001))
    def fail_twice(number, context):
        raise ValueError(number) if context.attempt == 1 else PermanentError(str(number))

    with running(worker) as report:
        ids = submit_from_all_threads(lambda number: queue.submit("flaky", number).id)
        wait_until(lambda: len(failed) >= TASKS, PATIENCE_SECONDS)

    assert sorted(retried) == sorted(failed) == sorted(ids)
    assert sorted(errors) == sorted(ids * 2)
    for counts in (report.result().done, meter.changes()):
        assert (counts["retried"], counts["failed"]) == (TASKS, TASKS)


def test_concurrency_limits_hold(worker):
    queue = worker.queue
    overlaps = Overlaps()
    limits = {"local": 3, "shared": 4, "even": 1, "odd": 1}
    worker.task("local", concurrency=3)(overlaps.run)
    worker.task("shared", limit=Limit("shared", concurrency=4))(overlaps.run)
    worker.task("keyed", limit=Limit("keyed", concurrency=1, per=lambda key: key))(overlaps.run)
    calls = [("local", "local"), ("shared", "shared"), ("keyed", "even"), ("keyed", "odd")]
    succeeded = record_ids(worker.on_success)

    with running(worker):
        ids = submit_from_all_threads(lambda number: queue.submit(*calls[number % 4]).id)
        wait_until(lambda: len(succeeded) >= TASKS, PATIENCE_SECONDS)

    assert sorted(succeeded) == sorted(ids)
    for key, limit in limits.items():
        assert 1 <= overlaps.most[key] <= limit, key


def test_threads_that_submit_the_same_unique_key_get_one_task(worker):
    queue = worker.queue
    meter = Meter("unique")
    runs = []
    worker.task("unique")(runs.append)
    succeeded = record_ids(worker.on_success)

    def submit(number):
        key = number // SUBMITTING_THREADS  # every thread submits every key
        return key, queue.submit("unique", key, unique=True, unique_for=3600).id

    with running(worker):
        keys_and_ids = set(submit_from_all_threads(submit))
        wait_until(lambda: len(succeeded) >= TASKS_PER_THREAD, PATIENCE_SECONDS)

    assert sorted(key for key, _ in keys_and_ids) == sorted(runs) == list(range(TASKS_PER_THREAD))
    assert sorted(succeeded) == sorted(task_id for _, task_id in keys_and_ids)
    assert meter.changes()["submitted"] == meter.changes()["completed"] == TASKS_PER_THREAD
