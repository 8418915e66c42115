"""When tasks arrive faster than the threads can run them, stale ones expire and the rest run."""

import math
from collections import Counter
from functools import cache
from statistics import mean

import pytest

from buquet import Limit
from buquet.client.submit import insert
from buquet.ledger import payloads
from buquet.worker.scheduler import scheduler
from buquet.worker.scheduler.backlog import table
from buquet.worker.scheduler.backlog.ready_queue import ReadyQueue
from buquet.worker.scheduler.finding import deadlines
from tests.fleet.fleet import new_fleet
from tests.fleet.overload import App, Workload
from tests.simulation.faults.planting import skip
from tests.support.marks import heavy
from tests.support.planted_faults import caught

WORKLOADS = {
    "aws": Workload("aws", 22),
    "aws-slow": Workload("aws-slow", 16),
    "far": Workload("far", 10),
    "thousands wait": Workload("aws-slow", 16, ttl=120),
    "concurrency": Workload("aws", 6, options={"concurrency": 2}),
    "shared concurrency": Workload("aws", 6, options={"limit": Limit("api", concurrency=2)}),
    "rate": Workload("aws", 2, options={"rate": "2/s"}),
    "shared rate": Workload("aws", 2, options={"limit": Limit("api", rate="2/s")}),
    "batches": Workload("aws-slow", 19, size=3),
    "fair": Workload("aws-slow", 16, options={"fair": "tenant"}),
    "three workers": Workload("far", 25, workers=3),
}


@cache
def throughput_without_ttl(name, seed):
    return WORKLOADS[name].throughput(seed, 2, has_ttl=False)


def kept_share(name, load, seed):
    return WORKLOADS[name].throughput(seed, load, has_ttl=True) / throughput_without_ttl(name, seed)


@pytest.fixture
def slow_fleet():
    """A fleet in which a worker with two threads runs about four tasks a second."""
    with new_fleet(1, "aws-slow") as fleet:
        yield fleet


@pytest.mark.parametrize("name", ["concurrency", "far", "batches"])
def test_ttl_keeps_throughput(name):
    assert kept_share(name, load=2, seed=1) >= 0.75


@pytest.mark.heavy
@pytest.mark.parametrize("load", [2, 3])
@pytest.mark.parametrize("name", WORKLOADS)
def test_ttl_keeps_throughput_over_three_seeds(name, load, record_property):
    share = mean(kept_share(name, load, seed) for seed in (1, 2, 3))

    record_property("share", share)
    assert share >= 0.75


@pytest.mark.heavy
@pytest.mark.parametrize("name", ["aws-slow", "far", "concurrency", "shared rate", "batches"])
def test_ttl_keeps_throughput_at_ten_times_the_capacity(name, record_property):
    share = kept_share(name, load=10, seed=1)

    record_property("share", share)
    assert share >= 0.75


@pytest.mark.parametrize(("seconds", "capacity"), [(1, 6), heavy(3, 2)])
def test_ttl_keeps_throughput_with_inputs_that_download_slowly(seconds, capacity, monkeypatch):
    monkeypatch.setattr(payloads, "MAX_INLINE_BYTES", 10)
    workload = Workload("aws", capacity, download_seconds=seconds)

    with_ttl = workload.throughput(seed=1, load=2, has_ttl=True)
    without_ttl = workload.throughput(seed=1, load=2, has_ttl=False)

    assert without_ttl < 8 / seconds
    assert with_ttl >= 0.75 * without_ttl


def test_lower_priority_waits_until_the_overload_is_over(slow_fleet):
    app = App(slow_fleet, threads=2)
    app.traffic(12, 15, ttl_seconds=10, priority=1)

    lower_id = slow_fleet.submit({"takes": 0})
    higher_id = slow_fleet.submit({"takes": 0}, priority=2)
    app.traffic(12, 20, ttl_seconds=10, priority=1)
    slow_fleet.run(20)

    assert slow_fleet.waits[higher_id] < 2
    assert slow_fleet.waits[lower_id] > 20


def test_shared_limit_holds(slow_fleet):
    app = App(slow_fleet, 2, options={"limit": Limit("api", concurrency=2, rate="3/s")})

    throughput = app.throughput(9, lead=15, seconds=20, ttl_seconds=10)

    assert max(start.running for start in app.starts) == 2
    assert 2 < throughput <= (3 * 21 + 1) / 20


def test_tasks_without_a_deadline_keep_their_share(slow_fleet):
    app = App(slow_fleet, threads=4)
    for _ in range(150):
        slow_fleet.submit({"takes": 0.25})
    app.traffic(20, 15, ttl_seconds=10)
    app.starts.clear()

    app.traffic(20, 20, ttl_seconds=10)

    assert 0.2 <= mean(start.task.expires_at is None for start in app.starts) <= 0.4


@pytest.mark.parametrize("sweep_interval", [60, None])
def test_task_without_a_deadline_runs_although_its_batch_was_demoted(slow_fleet, sweep_interval):
    app = App(slow_fleet, threads=1, sweep_interval=sweep_interval)
    app.traffic(6, 20, ttl_seconds=10)
    queue = slow_fleet.queue
    items = [queue.intake.item("work", {"takes": 0}, each) for each in ({"ttl_seconds": 0.01}, {})]

    late_task, patient_task = insert.store(queue.ledger, items)
    app.traffic(6, 75, ttl_seconds=10)

    assert late_task.batch_id == patient_task.batch_id
    assert patient_task.id in slow_fleet.waits


@pytest.mark.parametrize("sweep_interval", [60, None])
def test_every_task_runs_in_time_or_expires(slow_fleet, sweep_interval):
    app = App(slow_fleet, 2, threads=1, sweep_interval=sweep_interval, options={"fair": "tenant"})

    ids = app.traffic(10, 25, ttl_seconds=10)
    slow_fleet.run(90)

    statuses = Counter(slow_fleet.queue.get(task_id).status for task_id in ids)
    assert statuses == {"completed": len(app.starts), "expired": len(ids) - len(app.starts)}
    assert not app.late_starts()


def test_backlog_that_exceeds_the_table_keeps_throughput_in_bounded_memory(slow_fleet, monkeypatch):
    monkeypatch.setattr(table, "MAX_CANDIDATES", 100)
    monkeypatch.setattr(deadlines, "MAX_TRACKED_ENTRIES", 100)
    app = App(slow_fleet, threads=2)
    scheduler = slow_fleet.workers[0]._run.dispatcher._scheduler
    queue = scheduler._queue
    app.traffic(20, 35, ttl_seconds=25)
    app.starts.clear()

    sizes = []
    for _ in range(30):
        app.traffic(20, 1, ttl_seconds=25)
        heaps = [queue._deadlines_at_risk, *queue._demoted_heaps.values()]
        sizes += map(len, [scheduler._table.rows, *heaps])

    assert len(app.starts) / 30 >= 0.75 * 4
    assert max(sizes) <= 2 * table.MAX_CANDIDATES + 10  # it is trimmed at twice its size


PLANTED_FAULTS = [
    caught(
        "tasks that are about to expire go first",
        ReadyQueue.demote,
        skip,
        test_ttl_keeps_throughput,
    ),
    caught(
        "a batch stays demoted for the whole overload",
        (scheduler, "MAX_DEMOTION_SECONDS"),
        math.inf,
        test_task_without_a_deadline_runs_although_its_batch_was_demoted,
        sweep_interval=None,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
