"""A worker notices that its queue was deleted, and mistakes nothing else for that."""

from unittest import mock

import pytest

from buquet import Registry, Sweeper
from buquet.core import keys
from buquet.store import walk
from buquet.worker.run.lost_queue import LostQueue
from tests.fleet.fleet import new_fleet
from tests.simulation.faults.planting import returns
from tests.support.planted_faults import caught

LEASE_SECONDS = 60


@pytest.fixture
def fleet():
    with new_fleet(1, "aws") as fleet:
        yield fleet


@pytest.fixture
def alarms():
    with mock.patch("buquet.worker.run.lost_queue.logger") as logger:
        yield logger.error.call_args_list


def start_worker(fleet, schedule_count=1):
    """Start a worker whose schedules are due each minute. Return the list of their runs."""
    runs = []
    tasks = Registry()

    @tasks.task("tick")
    def tick():
        runs.append(fleet.engine.time)

    for number in range(schedule_count):
        tasks.periodic("* * * * *", name=f"tick-{number}")(tick)
    process, worker = fleet.add_worker(tasks)
    fleet.engine.start(process, "main", worker.run)
    fleet.run(30)
    return runs


def delete_queue(fleet):
    fleet.bucket.delete([each.key for each in walk(fleet.bucket, "")])


def test_each_worker_reports_each_loss_once_and_schedules_resume(fleet, alarms):
    runs = [start_worker(fleet), start_worker(fleet)]

    for losses in (1, 2):
        delete_queue(fleet)
        fleet.run(LEASE_SECONDS)
        assert len(alarms) == 2 * losses
        count_before = sum(map(len, runs))
        fleet.run(300)

        assert sum(map(len, runs)) - count_before == 5
        assert len(alarms) == 2 * losses


@pytest.mark.parametrize("prefix", [keys.SCHEDULES, keys.WORKERS])
def test_failing_writes_after_a_loss_cause_no_second_report(fleet, alarms, prefix):
    runs = start_worker(fleet)

    def refuse_creating(request):
        is_creating = request.operation == "put" and "IfMatch" not in request.params
        return "refuses" if is_creating and prefix in request.key else None

    delete_queue(fleet)
    with mock.patch.object(fleet.cloud, "fault", refuse_creating):
        fleet.run(90)
    runs.clear()
    fleet.run(120)

    assert runs
    assert len(alarms) == 1


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("fault", ["hangs", "refuses"])
def test_outage_is_reported_as_a_loss_only_if_the_store_returns_empty(
    fleet, alarms, fault, is_lost
):
    runs = start_worker(fleet)

    with mock.patch.object(fleet.cloud, "fault", returns(fault)):
        fleet.run(5 * LEASE_SECONDS)
        if is_lost:
            delete_queue(fleet)
    runs.clear()
    fleet.run(150)

    assert runs
    assert len(alarms) == is_lost


@pytest.mark.parametrize("schedule_count", [1, 0])
def test_long_suspension_raises_no_alarm_and_undoes_no_deploy(fleet, alarms, schedule_count):
    start_worker(fleet, schedule_count)
    fleet.processes[0].pause(7200)
    fleet.run(7190)
    fleet.queue.store.delete([keys.schedule_key("tick-0")])  # as a deploy's prune does
    Sweeper(fleet.queue).sweep_once()
    assert not fleet.bucket.list(keys.WORKERS)

    fleet.run(LEASE_SECONDS)

    assert fleet.bucket.list(keys.WORKERS)
    assert "tick-0" not in fleet.queue.schedules
    assert not alarms


@pytest.mark.parametrize(
    "fault",
    [
        caught(
            "a missing record is ignored",
            LostQueue.record_missing,
            returns(None),
            test_each_worker_reports_each_loss_once_and_schedules_resume,
        ),
        caught(
            "a lapsed lease counts as valid",
            LostQueue.record_missing,
            lambda record_missing, lost_queue, _: record_missing(lost_queue, had_lease=True),
            test_long_suspension_raises_no_alarm_and_undoes_no_deploy,
        ),
    ],
)
def test_planted_fault_is_caught(fault, request):
    fault.assert_fails_its_test(request)
