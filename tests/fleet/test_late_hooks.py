"""A quick task's hooks and log line don't wait for the slow tasks that follow it."""

import logging
from unittest import mock

import pytest

from buquet import PermanentError
from buquet.events.hooks import HookRunner
from buquet.worker.claim.claimed_batch import MAX_ALERTS_IN_A_ROW
from buquet.worker.run.run import Run
from tests.fleet.fleet import new_fleet
from tests.simulation.faults.planting import returns
from tests.support.planted_faults import caught

QUICK = 0.001
SLOW = 100


@pytest.fixture(params=["postgres-far", "sqlite"])
def fleet(request):
    with new_fleet(1, request.param) as fleet:
        yield fleet


def start_backlog_that_turns_slow(fleet, *, fails, **options):
    """Return the id of the last quick task, after starting a worker."""

    def handle(seconds, context):
        if seconds is None:
            raise PermanentError("no such user")
        fleet.handle(seconds, context)

    fleet.handler = handle
    for _ in range(20):
        fleet.submit(QUICK)
    task_id = fleet.submit(None if fails else QUICK)
    for _ in range(10):
        fleet.submit(SLOW)
    fleet.start(**options)
    return task_id


@pytest.mark.parametrize("burst", [False, True])
@pytest.mark.parametrize("event", ["failed", "success"])
def test_hook_and_log_line_come_while_slow_tasks_take_every_thread(fleet, caplog, event, burst):
    logging.disable(logging.NOTSET)
    caplog.set_level(logging.INFO, "buquet")
    hooked_ids = []
    task_id = start_backlog_that_turns_slow(fleet, fails=event == "failed", threads=2, burst=burst)
    getattr(fleet.workers[0], f"on_{event}")(lambda task: hooked_ids.append(task.id))

    fleet.run(3)

    assert hooked_ids.count(task_id) == 1
    assert any(task_id in message for message in caplog.messages)


def test_one_thread_reports_a_failure_before_its_next_task():
    with new_fleet(1, "sqlite") as fleet:
        hooked_ids = []
        task_id = start_backlog_that_turns_slow(fleet, fails=True, threads=1)
        fleet.workers[0].on_failed(lambda task: hooked_ids.append(task.id))

        fleet.run(3)

    assert hooked_ids == [task_id]


def test_one_thread_reports_several_failures_before_its_next_task():
    with new_fleet(1, "sqlite") as fleet:
        hooked_ids = []
        failing_ids = [fleet.submit(None) for _ in range(5)]
        failing_ids.append(start_backlog_that_turns_slow(fleet, fails=True, threads=1))
        fleet.workers[0].on_failed(lambda task: hooked_ids.append(task.id))

        fleet.run(3)

    assert hooked_ids == failing_ids


def test_one_thread_writes_a_backlog_of_failures_together():
    def fail(seconds, context):
        fleet.handle(seconds, context)
        raise PermanentError("no such user")

    with new_fleet(1, "sqlite") as fleet:
        fleet.handler = fail
        for _ in range(300):
            fleet.submit(QUICK)

        fleet.start(threads=1)
        store = fleet.workers[0].queue.store
        with mock.patch.object(store, "commit_many", wraps=store.commit_many) as commit_many:
            fleet.finish()

    assert 0 < commit_many.call_count - MAX_ALERTS_IN_A_ROW < 29


def test_one_thread_reports_a_later_failure_before_its_next_task_too():
    with new_fleet(1, "sqlite") as fleet:
        hooked_ids = []
        first_id = start_backlog_that_turns_slow(fleet, fails=True, threads=1)
        fleet.workers[0].on_failed(lambda task: hooked_ids.append(task.id))
        fleet.run(11 * SLOW)
        fleet.queue.pause()
        for _ in range(100):
            fleet.submit(QUICK)
        later_id = fleet.submit(None)
        fleet.submit(SLOW)

        fleet.queue.resume()
        fleet.run(10)

    assert hooked_ids == [first_id, later_id]


def test_with_one_thread_no_hook_runs_beside_a_handler():
    with new_fleet(1, "sqlite") as fleet:
        running_counts = []
        start_backlog_that_turns_slow(fleet, fails=False, threads=1)
        fleet.workers[0].on_success(
            lambda _: running_counts.append(fleet.ran_on.total() - fleet.ended)
        )

        fleet.run(SLOW + 10)

    assert len(running_counts) > 21
    assert not any(running_counts)


def test_hanging_hooks_of_the_pool_leave_a_thread_to_on_expired(fleet):
    expired_ids = []
    start_backlog_that_turns_slow(fleet, fails=False, threads=2)
    fleet.workers[0].queue.on_expired(lambda task: expired_ids.append(task.id))
    fleet.workers[0].on_success(lambda _: fleet.bucket.clock.sleep(SLOW))
    fleet.run(10)

    task_id = fleet.submit(QUICK, ttl=1)
    fleet.run(10)

    assert expired_ids == [task_id]


def test_burst_runs_the_task_that_a_slow_late_hook_submits(fleet):
    task_id = start_backlog_that_turns_slow(fleet, fails=True, threads=2, burst=True)
    [worker] = fleet.workers

    @worker.on_failed
    def follow_up(task):
        fleet.bucket.clock.sleep(2 * SLOW)
        worker.queue.submit("work", 0, headers={"after": task.id})

    for task in list(fleet.queue.list())[:8]:  # this leaves two slow tasks
        fleet.queue.cancel(task.id)
    fleet.run(3 * SLOW)

    [task] = fleet.queue.list(with_headers={"after": task_id})
    assert task.status == "completed"


@pytest.mark.parametrize(
    "fault",
    [
        caught(
            "hooks wait for the pool",
            HookRunner.oldest_pending,
            returns(None),
            test_hook_and_log_line_come_while_slow_tasks_take_every_thread,
        ),
        caught(
            "a burst doesn't wait for a hook thread",
            Run._has_hooks_running_outside_pool,
            returns(False),
            test_burst_runs_the_task_that_a_slow_late_hook_submits,
        ),
    ],
)
def test_planted_fault_is_caught(fault, request):
    with new_fleet(1, "postgres-far") as fleet:
        fault.assert_fails_its_test(request, fleet=fleet)
