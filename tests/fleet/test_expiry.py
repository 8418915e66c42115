"""A late task expires on time while all threads are busy, and one worker pays for that."""

import logging
import re
from datetime import timedelta

import pytest

from buquet import RetryableError, Sweeper
from buquet.client.submit import build, insert
from buquet.core.codec import decode_batch
from buquet.worker.scheduler.finding.deadlines import Deadlines
from buquet.worker.scheduler.roster import Roster
from tests.fleet.fleet import POLL_MAX
from tests.simulation.faults.planting import returns
from tests.support.planted_faults import caught

HEAVY = pytest.mark.heavy


class Busy:
    """Workers with one thread each, which has a long task. They note when hooks are called."""

    def __init__(self, fleet, workers, **settings):
        self.fleet, self.late_by = fleet, {}
        fleet.start(workers, threads=1, **settings)
        for worker in fleet.workers:
            worker.on_expired(self._note)
        fleet.run(17)
        for _ in range(workers):
            fleet.submit(3000, priority=100)
        fleet.run(2 * POLL_MAX)
        assert len(fleet.waits) == workers

    def _note(self, task):
        assert task.id not in self.late_by
        self.late_by[task.id] = (self.fleet.engine.now() - task.expires_at).total_seconds()

    def latest(self, ids):
        return max(self.late_by.get(each, 999) for each in ids)


@pytest.mark.parametrize("workers", [1, 3])
def test_task_expires_on_time_whatever_it_waits_for(fleet, workers):
    fleet.queue.pause("paused")
    busy = Busy(fleet, workers, types=["work", "paused"])
    fleet.run(0.3)

    reasons = {
        fleet.submit(0, ttl_seconds=7): "backlog",
        fleet.submit(0, "paused", ttl_seconds=7.5): "paused",
        fleet.submit(0, "unknown", ttl_seconds=8.25): "no worker",
        fleet.submit(0, depends_on=min(fleet.waits), ttl_seconds=9): "waiting for dependencies",
        fleet.submit(0, delay=timedelta(seconds=11), ttl_seconds=6.6): "backlog",
    }
    fleet.run(20)

    assert busy.latest(reasons) <= 1
    assert {each: fleet.queue.get(each).expiry_reason for each in reasons} == reasons


def test_task_waiting_for_a_limit_expires_on_time(fleet):
    busy = Busy(fleet, 1, limits={"concurrency": 1})

    task = fleet.submit(0, ttl_seconds=7)
    fleet.run(8)

    assert busy.latest([task]) <= 1
    assert fleet.queue.get(task).expiry_reason == "at its limit"


def test_deadline_before_next_poll_expires_within_poll_max(fleet):
    busy, ids = Busy(fleet, 1), []

    for _ in range(6):
        ids.append(fleet.submit(0, ttl_seconds=0.01))
        fleet.run(1)
    fleet.run(POLL_MAX + 1)

    assert busy.latest(ids) <= POLL_MAX + 1


def test_each_task_in_a_batch_expires_at_its_own_deadline(fleet):
    busy = Busy(fleet, 1)
    ttls = (7, 9.5, 30)
    items = [build.item(n, "work", 0, {"ttl_seconds": ttl}) for n, ttl in enumerate(ttls)]

    tasks = insert.store(fleet.queue.ledger, items)
    fleet.run(31)

    assert busy.latest([task.id for task in tasks]) <= 1


def test_task_with_old_index_entry_expires_on_time(fleet):
    busy = Busy(fleet, 1)

    task = fleet.submit(0, "unknown", ttl_seconds=600)
    fleet.run(601)

    assert busy.latest([task]) <= 1


@pytest.mark.parametrize("task_type", ["work", "unknown"])
@pytest.mark.parametrize("workers", [2, 16])
@pytest.mark.parametrize("end", ["killed", "stopped"])
def test_tasks_expire_on_time_after_a_worker_stops_or_dies(fleet, workers, task_type, end):
    busy = Busy(fleet, workers, grace=0)
    ids = [fleet.submit(0, task_type, ttl_seconds=7) for _ in range(4 * workers)]
    fleet.run(6)

    if end == "killed":
        fleet.processes[0].die()
    else:
        fleet.engine.start(fleet.processes[0], "stop", fleet.workers[0].stop)
    fleet.run(1 + POLL_MAX)

    assert busy.latest(ids) <= POLL_MAX


def test_many_batches_expire_on_time_during_a_long_sweep(fleet):
    busy = Busy(fleet, 1)
    deadline = fleet.engine.now() + timedelta(seconds=65 - fleet.engine.time)

    ids = [fleet.submit(0, expires_at=deadline) for _ in range(998)]
    fleet.run(65 + POLL_MAX + 1 - fleet.engine.time)

    assert busy.latest(ids) <= POLL_MAX + 1


def test_one_worker_expires_ten_thousand_batched_tasks_on_time(fleet):
    busy = Busy(fleet, 1)
    deadline = fleet.engine.now() + timedelta(seconds=10)

    ids = [each for _ in range(100) for each in fleet.submit_batch([0] * 100, expires_at=deadline)]
    fleet.run(10 + POLL_MAX + 1)

    assert busy.latest(ids) <= POLL_MAX + 1


def test_one_slow_hook_delays_no_other(fleet):
    busy = Busy(fleet, 1)
    fleet.workers[0].on_expired(lambda task: fleet.bucket.clock.sleep(task.input))

    ids = [fleet.submit(takes, ttl_seconds=ttl) for takes, ttl in ((100, 7), (0, 10))]
    fleet.run(11)

    assert busy.latest(ids) <= 1


def count_expired(fleet):
    batches = (
        decode_batch(fleet.bucket.get(each.key).body, "") for each in fleet.bucket.list("tasks/")
    )
    return sum(task.status == "expired" for batch in batches for task in batch.tasks)


@pytest.fixture(params=[1, 40], ids=["single", "in batches"])
def slow_hooks(fleet, request):
    """Let 200 tasks expire on an idle worker whose hook takes 0.2 s. Return the calls."""
    called = []
    fleet.queue.pause("work")
    fleet.start(threads=2, grace=8, types=["work", "other"])
    fleet.workers[0].on_expired(lambda task: (fleet.bucket.clock.sleep(0.2), called.append(task)))
    for _ in range(200 // request.param):
        fleet.submit_batch([0] * request.param, ttl_seconds=3)
    fleet.run(5)
    return called


def test_slow_hooks_delay_no_start(fleet, slow_hooks):
    ids = fleet.traffic(1, 8, takes=0, task_type="other")
    fleet.run(2)

    assert 0 < len(slow_hooks) < 200
    assert max(fleet.waits.get(each, 99) for each in ids) <= 2


def test_a_worker_that_stops_has_called_the_hook_of_each_expiry(fleet, slow_hooks):
    fleet.engine.start(fleet.processes[0], "stop", fleet.workers[0].stop)
    fleet.run(8)

    assert 0 < len(slow_hooks) == count_expired(fleet) < 200
    assert not fleet.queue.workers()


@pytest.mark.each_value_once
@pytest.mark.parametrize("size", [1, 100])
@pytest.mark.parametrize("task_type", ["work", "unknown"])
@pytest.mark.parametrize("stop_at", [2, 15, 65])
def test_shutdown_with_running_task_and_many_expiries_loses_no_hook(
    fleet, size, task_type, stop_at
):
    """At first the expiry thread is alone. Later, free threads and a sweep find late tasks too."""
    items = [build.item(n, task_type, 0, {"ttl_seconds": 0.001}) for n in range(size)]
    for _ in range(1000 // size):
        insert.store(fleet.queue.ledger, items)
    fleet.submit(stop_at + 6, priority=1)
    called = []
    fleet.start()
    fleet.workers[0].on_expired(lambda task: (fleet.bucket.clock.sleep(0.2), called.append(task)))
    fleet.run(stop_at)

    fleet.engine.start(fleet.processes[0], "stop", fleet.workers[0].stop)
    fleet.run(29)

    assert not fleet.engine.fibers_of(fleet.processes[0])
    assert 0 < len(called) == count_expired(fleet) < 1000
    assert fleet.ended == 1


@pytest.mark.parametrize("size", [1, 100])
def test_a_sweeper_that_stops_has_called_the_hook_of_each_expiry(fleet, size):
    for _ in range(1000 // size):
        fleet.submit_batch([0] * size, ttl_seconds=0.001)
    fleet.add_producers()
    [(process, queue)], called = fleet.producers, []
    queue.on_expired(lambda task: (queue.store.clock.sleep(0.05), called.append(task)))
    stop = queue.store.clock.event()
    fleet.engine.start(process, "main", lambda: Sweeper(queue).run(stop, interval=1))
    fleet.run(2)

    fleet.engine.start(process, "stop", stop.set)
    fleet.run(5)

    assert not fleet.engine.fibers_of(process)
    assert 0 < len(called) == count_expired(fleet) < 1000


def test_quick_hooks_that_turn_slow_build_no_long_backlog(fleet):
    called = []
    fleet.queue.pause("work")
    fleet.start()
    fleet.workers[0].on_expired(
        lambda task: (fleet.bucket.clock.sleep(task.input), called.append(1))
    )
    for takes, ttl in ((0, 3), (1, 6)):
        for _ in range(35):
            fleet.submit_batch([takes] * 20, ttl_seconds=ttl)

    fleet.run(30)

    assert len(called) > 700
    assert count_expired(fleet) - len(called) <= 80


@pytest.mark.parametrize("cause", ["retry too late", "backlog"])
def test_hung_hooks_of_expiries_delay_no_start(fleet, cause):
    def handle(seconds, context):
        if context.task.expires_at:
            raise RetryableError("busy", delay=3600)
        fleet.handle(seconds, context)

    fleet.handler = handle
    fleet.start(threads=2)
    fleet.workers[0].on_expired(lambda _: fleet.bucket.clock.sleep(1000))
    for _ in range(20):
        fleet.submit_batch([0] * 10, ttl_seconds=60 if cause == "retry too late" else 0.001)
    fleet.run(15)

    task = fleet.submit(0)
    fleet.run(1)

    assert task in fleet.waits
    assert count_expired(fleet) == 200


def test_a_hook_that_hangs_is_named_in_the_log(fleet, caplog):
    def notify_owner(_):
        fleet.bucket.clock.sleep(1000)

    logging.disable(logging.NOTSET)
    fleet.start(threads=1)
    fleet.workers[0].on_success(notify_owner)
    task = fleet.submit(0)

    fleet.run(60)

    [warning] = [each for each in caplog.messages if "has been running" in each]
    assert "notify_owner" in warning
    assert task in warning


def test_a_stop_names_the_hook_that_outlasts_its_grace_period(fleet, caplog):
    def notify_owner(_):
        fleet.bucket.clock.sleep(1000)

    logging.disable(logging.NOTSET)
    fleet.start(grace=2)
    fleet.workers[0].on_success(notify_owner)
    fleet.submit(0)
    fleet.run(2)

    fleet.engine.start(fleet.processes[0], "stop", fleet.workers[0].stop)
    fleet.run(5)

    assert re.search(r"Calls skipped: 0\. Still running: \S*notify_owner", caplog.text)


def test_the_backlog_of_slow_hooks_stays_short(fleet, slow_hooks):
    fleet.workers[0].on_expired(lambda _: fleet.bucket.clock.sleep(2))

    fleet.run(40)

    assert count_expired(fleet) - len(slow_hooks) <= 80


def test_tasks_expire_while_all_hooks_hang(fleet):
    Busy(fleet, 1)
    fleet.workers[0].on_expired(lambda _: fleet.bucket.clock.sleep(1000))

    for ttl in [7] * 60 + [12]:
        fleet.submit(0, ttl_seconds=ttl)
    fleet.run(13 + POLL_MAX)

    assert count_expired(fleet) == 61


@pytest.mark.parametrize(
    ("batches", "size"),
    [
        (100, 5),
        pytest.param(100, 100, marks=HEAVY),
        (600, 1),
        pytest.param(10_000, 1, marks=HEAVY),
    ],
)
def test_mass_expiry_delays_no_start_and_is_written_once(fleet, batches, size):
    fleet.queue.pause("work")
    fleet.start(16, types=["work", "other"])
    fleet.run(17)
    deadline = fleet.engine.now() + timedelta(seconds=15)
    for _ in range(batches):
        fleet.submit_batch([0] * size, expires_at=deadline)
    fleet.run((deadline - fleet.engine.now()).total_seconds() - 1)
    writes, ids = [], []
    fleet.on_request = lambda _, operation, key, *__, **___: writes.append((operation, key))

    for _ in range(12):
        ids.append(fleet.submit(0, "other"))
        fleet.run(1.25)

    puts = sum(op == "put" and key.startswith(("tasks/", "ended/")) for op, key in writes)
    assert len(fleet.bucket.list("ready/")) == 1  # the doorbell
    assert puts - 2 * len(ids) <= 1.2 * 2 * batches
    assert max(fleet.waits[each] for each in ids) <= 0.8


def test_the_deadline_of_a_task_that_has_ended_costs_no_read(fleet):
    Busy(fleet, 1)
    task = fleet.submit(0, ttl_seconds=20)
    fleet.run(POLL_MAX + 1)
    fleet.queue.cancel(task)
    fleet.queue.store.flush()
    keys = []
    fleet.on_request = lambda _, operation, key, *__, **___: keys.append(key)

    fleet.run(20)

    assert "ready/" in keys
    assert not any(task in key for key in keys)


@pytest.mark.parametrize(
    ("test", "arguments"),
    [
        (test_task_expires_on_time_whatever_it_waits_for, (1,)),
    ],
)
def test_deadlines_hold_with_fair(fair_fleet, test, arguments):
    test(fair_fleet, *arguments)


PLANTED_FAULTS = [
    caught(
        "all workers expire a batch at the same time",
        Roster.expiry_rank,
        returns(0),
        test_mass_expiry_delays_no_start_and_is_written_once,
    ),
    caught(
        "the deadlines of entries that are gone are kept",
        Deadlines.remove_unlisted,
        returns(None),
        test_the_deadline_of_a_task_that_has_ended_costs_no_read,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
