"""Sweeps and workers catch up on a weekend of overdue tasks, without delaying newer tasks."""

from contextlib import contextmanager
from datetime import timedelta
from functools import cache, partial

import pytest

from buquet import StoreUnavailable, TaskStatus
from buquet.core import keys
from buquet.ledger.lock import Lock
from buquet.sweeper.catch_up import BacklogCatchUp
from buquet.worker.scheduler.finding.overdue import Overdue
from buquet.worker.scheduler.finding.scans import Scans
from buquet.worker.scheduler.scheduler import Scheduler
from tests.fleet.fleet import new_fleet
from tests.fleet.overload import bounded_fan_outs
from tests.fleet.weekend import Monday, submit_overdue
from tests.simulation.faults.planting import returns, skip, with_altered
from tests.support.marks import heavy
from tests.support.planted_faults import caught

SIZES = [("far", 1500), heavy("aws", 10_000)]
"""Backlogs that take a sweep nearly three minutes."""

SMALL_BACKLOG = 700
FOR_EVER = 10**6


@contextmanager
def after_weekend(profile="far", count=SMALL_BACKLOG, **backlog):
    with new_fleet(1, profile) as fleet, bounded_fan_outs():
        yield Monday(fleet, count, **backlog)


@cache
def alone(kind, profile, count):
    """Return the seconds and the dollars that one process without a hook needs."""
    with after_weekend(profile, count) as monday:
        getattr(monday, kind)()
        return monday.finish(), monday.cost()


def send_traffic(monday, seconds):
    """Return the ids of new tasks that can run, and of tasks that nobody serves."""
    fleet = monday.fleet
    served, unserved = [], []
    for _ in range(0, seconds, 3):
        served.append(fleet.submit(0.1, ttl=10))
        unserved.append(fleet.submit(0, "unserved", ttl=3))
        fleet.run(3)
    return served, unserved


def longest_hook_delay(monday, task_ids):
    return max(monday.hook_delays.get(task_id, FOR_EVER) for task_id in task_ids)


@pytest.mark.parametrize(
    ("profile", "count", "machines"),
    [("far", 1500, 1), heavy("aws", 10_000, 1), heavy("aws", 10_000, 3)],
)
def test_cron_costs_about_as_much_as_one_sweep(profile, count, machines):
    seconds, cost = alone("sweep", profile, count)
    with after_weekend(profile, count) as monday:
        for _ in range(machines):
            monday.cron(monday.hook)
        new_ids = [task_id for ids in send_traffic(monday, 90) for task_id in ids]

        assert monday.finish() <= 1.25 * seconds
        assert monday.cost() <= 1.25 * cost
        assert monday.most_sweeps_at_once <= machines + 1
        assert longest_hook_delay(monday, new_ids) < 70
        assert list(monday.hook_calls.values()) == [1] * (count + len(new_ids))


@pytest.mark.parametrize("workers", [4, heavy(1)])
@pytest.mark.parametrize(("profile", "count"), SIZES)
def test_workers_cost_about_as_much_as_one_sweep_and_put_new_tasks_first(profile, count, workers):
    _, cost = alone("sweep", profile, count)
    seconds, _ = alone("worker", profile, count)
    with after_weekend(profile, count) as monday:
        for _ in range(workers):
            monday.worker(monday.hook)
        served, unserved = send_traffic(monday, 30)
        assert monday.is_behind()

        assert monday.finish() <= 1.25 * seconds
        assert monday.cost() <= 1.25 * cost
        assert monday.fleet.waits.keys() == set(served)
        assert longest_hook_delay(monday, unserved) <= 10
        assert list(monday.hook_calls.values()) == [1] * (count + len(unserved))


@pytest.mark.parametrize("profile", ["sqlite", heavy("aws")])
@pytest.mark.parametrize("size", [1, 3])
def test_slow_hooks_of_the_backlog_make_way_for_new_expiries(profile, size):
    with after_weekend(profile, size=size) as monday:
        monday.worker(partial(monday.hook, seconds=0.15))

        _, unserved = send_traffic(monday, 12)
        monday.fleet.run(15)

        assert monday.is_behind()
        assert longest_hook_delay(monday, unserved) <= 10


@pytest.mark.heavy
@pytest.mark.parametrize("profile", ["aws", "sqlite"])
def test_worker_with_a_hook_keeps_its_speed_when_all_deadlines_pass_together(profile):
    with after_weekend(profile, 0) as monday:
        for _ in range(10_000):
            monday.fleet.queue.submit("unserved", 0, ttl=10)
        monday.worker(monday.hook)

        monday.fleet.run(90)

        assert len(monday.hook_calls) == 10_000


@pytest.mark.parametrize("kind", ["sweep", "worker"])
def test_schedules_and_recovery_continue_while_a_lone_process_catches_up(kind):
    with after_weekend() as monday:
        fleet = monday.fleet
        fleet.queue.schedules.save("tick", "unserved", every=timedelta(minutes=1))
        lost_id = fleet.submit(FOR_EVER, "export")
        doomed = monday.worker(types=("export",), threads=1, sweep_interval=None)
        fleet.run(5)
        doomed.die()  # before a heartbeat has named its task

        getattr(monday, kind)(partial(monday.hook, seconds=1))
        fleet.run(260)

        assert monday.is_behind()
        assert fleet.queue.get(lost_id).lost_count == 1
        runs = fleet.queue.list(task_type="unserved")
        assert max(run.available_at for run in runs) > fleet.engine.now()


@pytest.mark.parametrize("fate", ["killed", "hook hangs"])
@pytest.mark.parametrize(
    ("first", "second"),
    [("sweep", "worker"), ("worker", "cron"), heavy("sweep", "cron"), heavy("worker", "worker")],
)
def test_another_process_takes_over(first, second, fate):
    with after_weekend(count=800) as monday:
        pause = FOR_EVER if fate == "hook hangs" else 0
        holder = getattr(monday, first)(partial(monday.hook, seconds=pause))
        monday.fleet.run(4)
        assert monday.hook_calls
        if fate == "killed":
            holder.die()

        getattr(monday, second)(monday.hook)
        monday.finish(within=180)

        assert len(monday.hook_calls) > 700
        assert set(monday.hook_calls.values()) == {1}


def test_lone_worker_marks_the_backlog_although_its_hooks_hang():
    with after_weekend("aws") as monday:
        monday.worker(partial(monday.hook, seconds=FOR_EVER))

        assert monday.finish() < 180


def test_sweep_owes_the_rest_of_the_backlog_to_a_first_worker_with_a_hook():
    with after_weekend() as monday:
        monday.sweep()
        monday.fleet.run(3)

        monday.worker(monday.hook)
        monday.finish()
        monday.fleet.run(30)

        assert len(monday.hook_calls) > 0.85 * SMALL_BACKLOG


@pytest.mark.parametrize(("size", "seconds"), [(1, 8), (2, 100)])
def test_live_task_in_an_overdue_batch_waits_only_for_a_backlog_of_batches(size, seconds):
    with after_weekend(count=0) as monday:
        fleet = monday.fleet
        late, live = fleet.queue.submit_many([("work", 0, {"ttl": 1}), ("work", 0)])
        assert late.batch_id == live.batch_id
        submit_overdue(fleet, SMALL_BACKLOG, size=size)
        monday.sweep(monday.hook)
        fleet.run(3)

        monday.worker(monday.hook)
        fleet.run(seconds)

        assert fleet.queue.get(live.id).status is TaskStatus.COMPLETED


@pytest.mark.parametrize(
    ("count", "delay", "burst"), [(3000, 15, True), heavy(3000, 15, False), heavy(100_000, 0, True)]
)
def test_new_worker_finds_recent_tasks_before_its_first_scan_reaches_them(count, delay, burst):
    with after_weekend(count=count) as monday:
        fleet = monday.fleet
        recent = keys.ready_minute_prefix(keys.minute_of(fleet.engine.now()) - 10)
        fleet.cloud.delay = lambda request: (
            delay
            if keys.ready_minute_prefix(0) < request.params.get("StartAfter", "") < recent
            else 0
        )
        live_ids = fleet.traffic(2, 40, ttl=50)

        fleet.start(burst=burst)
        fleet.run(50)

        assert fleet.waits.keys() == set(live_ids)


@pytest.mark.parametrize("fault", ["refuses", "hangs"])
def test_sweep_fails_soon_if_postgres_goes_down_during_a_catch_up(fault):
    with after_weekend("postgres") as monday:
        # After a hundred tasks, the groups have reached their full size.
        monday.fleet.database.fault = lambda _: fault if len(monday.hook_calls) > 100 else None

        monday.sweep(monday.hook)

        with pytest.raises(StoreUnavailable):
            monday.fleet.run(180)


@pytest.mark.parametrize(
    "fault",
    [
        caught(
            "every process catches up",
            Lock.try_acquire,
            returns(True),
            test_workers_cost_about_as_much_as_one_sweep_and_put_new_tasks_first,
        ),
        caught(
            "the backlog stays in the scheduler",
            Overdue.contains,
            returns(False),
            test_slow_hooks_of_the_backlog_make_way_for_new_expiries,
        ),
        caught(
            "the batches that survive a catch-up are not listed again",
            Scheduler.caught_up,
            with_altered("_scans.ensure_look_back_by", skip),
            test_live_task_in_an_overdue_batch_waits_only_for_a_backlog_of_batches,
            size=2,
        ),
        caught(
            "a catch-up doesn't look for new hooks",
            BacklogCatchUp._keep_turn,
            returns(True),
            test_sweep_owes_the_rest_of_the_backlog_to_a_first_worker_with_a_hook,
        ),
        caught(
            "the first poll covers only the last seconds",
            Scans._short_poll_start,
            lambda start, scans, _watermark: start(scans, 0),
            test_new_worker_finds_recent_tasks_before_its_first_scan_reaches_them,
        ),
    ],
)
def test_planted_fault_is_caught(fault, request):
    fault.assert_fails_its_test(request)
