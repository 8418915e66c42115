"""On SQLite, a dependent doesn't wait for a sweep if a power cut undoes its unblocking."""

from unittest import mock

import pytest

from buquet import TaskStatus
from buquet.core.commit import Commit
from buquet.worker.dependency_checks import DependencyChecks
from tests.fleet.fleet import new_fleet
from tests.simulation.faults.planting import returns
from tests.support.planted_faults import caught

BOOT_SECONDS = 10
TTL = 120
"""Longer than a lease, but shorter than the wait for the regular check of a blocked batch."""


@pytest.fixture
def fleet():
    with new_fleet(1, "sqlite") as fleet:
        yield fleet


def finish_dependency_and_cut_power(fleet, **options):
    """Cut the power just after a dependent is unblocked, and return the dependent's id."""
    fleet.start()
    dependency = fleet.submit(1)
    dependent = fleet.submit(5, depends_on=dependency, **options)
    while fleet.queue.get(dependent).is_waiting:
        fleet.run(0.01)
    for process in fleet.processes:
        process.die()
    fleet.bucket.cut_power()
    return dependent


def restart(fleet, **options):
    fleet.run(BOOT_SECONDS)
    fleet.start(**options)


@pytest.mark.parametrize("burst", [False, True])
def test_new_worker_runs_a_dependent_that_is_blocked_again(fleet, burst):
    dependent = finish_dependency_and_cut_power(fleet)
    assert fleet.queue.get(dependent).is_waiting

    restart(fleet, burst=burst)
    fleet.run(10)

    assert fleet.queue.get(dependent).status is TaskStatus.COMPLETED


@pytest.mark.parametrize("sweep_interval", [None, 60])
def test_dependent_meets_its_deadline_if_the_disk_moves_to_a_running_machine(fleet, sweep_interval):
    fleet.run(3600)
    booted_at = fleet.bucket.booted_at
    dependent = finish_dependency_and_cut_power(fleet, ttl=TTL)
    fleet.bucket.booted_at = booted_at

    restart(fleet, sweep_interval=sweep_interval)
    fleet.run(TTL)

    assert fleet.queue.get(dependent).status is TaskStatus.COMPLETED


def test_delayed_dependent_starts_on_time(fleet):
    dependent = finish_dependency_and_cut_power(fleet, delay=30)

    restart(fleet)
    fleet.run(30)

    assert fleet.queue.get(dependent).status is TaskStatus.COMPLETED


@pytest.mark.parametrize("has_rebooted", [False, True], ids=["no reboot", "an old reboot"])
def test_new_worker_reads_no_blocked_batch_without_a_recent_reboot(fleet, has_rebooted):
    fleet.run(1)
    dependency = fleet.submit(1, delay=86400)
    dependent = fleet.queue.get(fleet.submit(1, depends_on=dependency))
    if has_rebooted:
        fleet.bucket.cut_power()
        fleet.run(3600)
    keys = []
    fleet.bucket.fault = lambda request: keys.append(request.params["Key"])

    restart(fleet)
    fleet.run(10)

    assert keys
    assert not [key for key in keys if dependent.batch_id in key]


@pytest.mark.parametrize("workers", [1, 3])
def test_new_workers_read_no_blocked_batch_after_a_clean_reboot(fleet, workers):
    fleet.start()
    dependency = fleet.submit(1, delay=86400)
    dependent = fleet.queue.get(fleet.submit(1, depends_on=dependency))
    fleet.run(1)
    fleet.engine.start(fleet.processes[0], "stop", fleet.workers[0].stop)
    fleet.run(1)
    fleet.bucket.cut_power()
    keys = []
    fleet.bucket.fault = lambda request: keys.append(request.params["Key"])

    for _ in range(workers):
        restart(fleet)
    fleet.run(10)

    assert keys
    assert not [key for key in keys if dependent.batch_id in key]


def test_sweep_repeats_a_producers_unblocking_if_no_worker_was_running(fleet):
    dependency = fleet.submit(0)
    fleet.start(burst=True)
    fleet.run(5)
    dependent = fleet.submit(0, depends_on=dependency)
    fleet.bucket.cut_power()
    assert fleet.queue.get(dependent).is_waiting

    restart(fleet)
    fleet.run(185)

    assert fleet.queue.get(dependent).status is TaskStatus.COMPLETED


def test_new_worker_repeats_a_producers_unblocking_if_a_worker_was_running(fleet):
    dependency = fleet.submit(0)
    fleet.start()
    fleet.run(5)
    dependent = fleet.submit(0, depends_on=dependency)
    fleet.processes[0].die()
    fleet.bucket.cut_power()
    assert fleet.queue.get(dependent).is_waiting

    restart(fleet)
    fleet.run(1)

    assert fleet.queue.get(dependent).status is TaskStatus.COMPLETED


def _without_uptime(note_page, checks, page, **options):
    with mock.patch.object(checks._ledger.store.clock, "monotonic", return_value=1e9):
        return note_page(checks, page, **options)


def _with_every_unblocking_undone(is_durable, commit):
    events = {revision.event for _, revision in commit.revisions}
    return not (events and events <= {"claimed", "unblocked"}) and is_durable(commit)


@pytest.mark.parametrize(
    "fault",
    [
        caught(
            "a new worker doesn't check the batches from before the boot",
            DependencyChecks.note_page,
            _without_uptime,
            test_new_worker_runs_a_dependent_that_is_blocked_again,
        ),
        caught(
            "a new worker checks all batches after a clean reboot too",
            DependencyChecks._may_predate_power_cut,
            returns(True),
            test_new_workers_read_no_blocked_batch_after_a_clean_reboot,
        ),
        caught(
            "unblocking a delayed task doesn't wait for the disk",
            Commit.is_durable,
            _with_every_unblocking_undone,
            test_delayed_dependent_starts_on_time,
        ),
        caught(
            "unblocking a task with a deadline doesn't wait for the disk",
            Commit.is_durable,
            _with_every_unblocking_undone,
            test_dependent_meets_its_deadline_if_the_disk_moves_to_a_running_machine,
        ),
    ],
)
def test_planted_fault_is_caught(fault, request):
    fault.assert_fails_its_test(request)
