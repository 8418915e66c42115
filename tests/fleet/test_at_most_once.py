"""A task without retries is claimed only for a free thread, by the write of the last result."""

from unittest import mock

import pytest

from buquet import TaskStatus
from buquet.ledger.ledger import Ledger
from buquet.worker.run.pool import Pool
from buquet.worker.scheduler.choosing.groups import Groups
from buquet.worker.scheduler.limits.rules import Rules
from tests.fleet.fleet import new_fleet
from tests.simulation.faults.planting import returns
from tests.support.planted_faults import caught

QUICK = 0.0002


@pytest.fixture(params=["sqlite", "postgres"])
def fleet(request):
    with new_fleet(1, request.param) as fleet:
        yield fleet


def submit_backlog(fleet, count):
    return [fleet.submit(QUICK, max_retries=0) for _ in range(count)]


def run_until(fleet, condition):
    for _ in range(20_000):
        if condition():
            return
        fleet.run(0.0005)
    raise AssertionError("It didn't happen within ten seconds.")


def running_ids(fleet):
    return {task.id for task in fleet.queue.list("running")}


@pytest.mark.parametrize("threads", [2, 8])
def test_backlog_takes_about_one_write_per_task(fleet, threads):
    task_ids = submit_backlog(fleet, 300)

    with mock.patch.object(
        Ledger, "commit_many", autospec=True, side_effect=Ledger.commit_many
    ) as commit_many:
        fleet.start(threads=threads)
        fleet.finish()

    assert commit_many.call_count < 1.15 * len(task_ids)
    assert fleet.ran_on.total() == len(task_ids)


def test_no_more_tasks_are_claimed_than_there_are_threads(fleet):
    submit_backlog(fleet, 60)
    fleet.submit_batch([QUICK] * 40, max_retries=0)
    fleet.start(threads=2)

    unstarted_counts = []
    for ended in range(10, 90, 7):
        run_until(fleet, lambda ended=ended: fleet.ended >= ended)
        unstarted_counts.append(len(running_ids(fleet) - fleet.waits.keys()))

    assert max(unstarted_counts) <= 2


def test_task_that_is_cancelled_after_its_read_does_not_run(fleet):
    task_ids = submit_backlog(fleet, 60)
    fleet.start(threads=2)
    run_until(fleet, lambda: fleet.ended >= 10)

    fleet.queue.cancel(task_ids[40])
    fleet.submitted -= 1
    fleet.finish()

    assert fleet.waits.keys() == set(task_ids) - {task_ids[40]}


def test_urgent_task_goes_before_those_that_were_read(fleet):
    for _ in range(80):
        fleet.submit(0.01, max_retries=0)
    fleet.start(threads=2)
    run_until(fleet, lambda: fleet.ended >= 10)

    urgent = fleet.workers[0].queue
    fleet.engine.start(
        fleet.processes[0], "submit", lambda: urgent.submit("work", 0, priority=1, max_retries=0)
    )
    fleet.submitted += 1
    fleet.finish()

    priorities = [fleet.queue.get(each).priority for each in fleet.waits]
    assert priorities.index(1) <= 16


def test_no_task_is_claimed_for_a_thread_that_has_a_hook_to_call(fleet):
    task_ids = submit_backlog(fleet, 60)
    process, worker = fleet.add_worker(threads=2)
    stuck_ids = []

    @worker.on_success
    def report(task):
        if fleet.ended >= 20:
            stuck_ids.append(task.id)
            fleet.bucket.clock.sleep(2)

    fleet.engine.start(process, "main", worker.run)
    run_until(fleet, lambda: len(stuck_ids) == 2)
    fleet.run(0.1)

    unstarted = [fleet.queue.get(each) for each in task_ids if each not in fleet.waits]
    assert {task.status for task in unstarted} == {TaskStatus.PENDING}


PLANTED_FAULTS = [
    caught(
        "no copy is kept",
        Groups.keeps_copy,
        returns(False),
        test_backlog_takes_about_one_write_per_task,
    ),
    caught(
        "tasks without retries are prefetched",
        Rules.needs_free_thread,
        returns(False),
        test_no_more_tasks_are_claimed_than_there_are_threads,
    ),
    caught(
        "a claim waits for hooks",
        Pool._may_claim_next,
        returns(True),
        test_no_task_is_claimed_for_a_thread_that_has_a_hook_to_call,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(fault, request, fleet):
    fault.assert_fails_its_test(request)
