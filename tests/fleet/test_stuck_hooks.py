"""A thread that stays in one hook is replaced."""

import logging

import pytest

from buquet import RetryableError, TooManyLostThreads
from buquet.worker.run.pool import LOST_HOOK_SECONDS, STUCK_HOOK_SECONDS

STUCK = STUCK_HOOK_SECONDS + 10
"""Seconds after a submit by which its hook counts as stuck."""


def hook_that_takes(fleet, seconds):
    """Return a hook, and the list of the tasks on which it has returned."""
    returned = []

    def send_mail(task, *_):
        fleet.bucket.clock.sleep(seconds)
        returned.append(task.id)

    return send_mail, returned


def pool_threads(fleet):
    return [each for each in fleet.engine.fibers_of(fleet.processes[0]) if "pool" in each.name]


def is_running(fleet):
    return any(each.name.endswith("/main") for each in fleet.engine.fibers_of(fleet.processes[0]))


@pytest.mark.parametrize("event", ["start", "success", "retry", "failed", "error", "expired"])
def test_tasks_and_hooks_go_on_behind_a_stuck_hook(fleet, caplog, event):
    def handle(seconds, context):
        if seconds is None:
            raise RetryableError("busy", delay=3600)
        fleet.handle(seconds, context)

    logging.disable(logging.NOTSET)
    fleet.handler = handle
    fleet.start(threads=1, sweep_interval=None)  # or expiries would have threads of their own
    [worker] = fleet.workers
    send_mail, _ = hook_that_takes(fleet, 86400)
    behind = []
    register = getattr(worker, f"on_{event}")
    register(send_mail)
    register(lambda task, *_: behind.append(task.id))
    first = fleet.submit(
        0 if event in ("start", "success") else None,
        max_retries=int(event == "retry"),
        ttl_seconds=0.0001 if event == "expired" else None,
    )
    fleet.run(STUCK_HOOK_SECONDS - 10)
    later = fleet.submit(0)
    fleet.run(5)
    assert not behind

    fleet.run(15)

    assert behind[0] == first
    assert fleet.queue.get(later).status == "completed"
    assert worker.running == ()
    assert worker._run.threads.lost == 1
    [warning] = [each for each in caplog.messages if "was abandoned" in each]
    assert f"send_mail on task {first}" in warning


def test_a_thread_whose_hook_returns_late_ends(fleet):
    fleet.start(threads=2)
    [worker] = fleet.workers
    send_mail, returned = hook_that_takes(fleet, STUCK + 60)
    worker.on_success(send_mail)

    for _ in range(3):  # more than may be lost at a time
        task = fleet.submit(0)
        fleet.run(STUCK)
        assert (len(pool_threads(fleet)), worker._run.threads.lost) == (3, 1)
        fleet.run(70)
        assert (len(pool_threads(fleet)), worker._run.threads.lost) == (2, 0)
        assert returned[-1] == task

    assert fleet.queue.workers()[0].counters["lost_threads"] == 3


def test_slow_hooks_in_a_row_lose_no_thread(fleet):
    fleet.start(threads=1)
    [worker] = fleet.workers
    for _ in range(2):
        send_mail, returned = hook_that_takes(fleet, STUCK_HOOK_SECONDS - 1)
        worker.on_success(send_mail)

    task = fleet.submit(0)
    fleet.run(2 * STUCK)

    assert returned == [task]
    assert "lost_threads" not in worker._run.heartbeat.counters


def test_too_many_stuck_hooks_end_the_run(fleet):
    fleet.start(threads=1)
    fleet.workers[0].on_success(hook_that_takes(fleet, 86400)[0])
    tasks = fleet.submit_batch([0] * 4)

    with pytest.raises(TooManyLostThreads):
        fleet.run(LOST_HOOK_SECONDS + 2 * STUCK)

    assert {fleet.queue.get(each).status for each in tasks} == {"completed"}


def test_a_stop_gives_its_grace_period_to_a_hook_whose_thread_is_replaced(fleet):
    fleet.start(threads=1, grace=60)
    [worker] = fleet.workers
    send_mail, returned = hook_that_takes(fleet, STUCK + 30)
    worker.on_success(send_mail)
    worker.on_shutdown(lambda: returned.append("shutdown"))
    task = fleet.submit(0)
    fleet.run(STUCK)

    worker.stop()
    fleet.run(45)

    assert returned == [task, "shutdown"]


def test_a_burst_waits_for_a_hook_whose_thread_is_replaced(fleet):
    task = fleet.submit(0)
    fleet.start(threads=2, burst=True, grace=30)
    send_mail, returned = hook_that_takes(fleet, 2 * STUCK)
    fleet.workers[0].on_success(send_mail)

    fleet.run(2 * STUCK - 1)
    assert is_running(fleet)

    fleet.run(3)
    assert (returned, is_running(fleet)) == ([task], False)


@pytest.mark.parametrize(("burst", "minutes"), [(False, 11), (True, 11), (True, 40)])
def test_slow_hooks_all_finish(fleet, burst, minutes):
    tasks = fleet.submit_batch([0] * 5)
    fleet.start(threads=1, burst=burst)
    send_mail, returned = hook_that_takes(fleet, 60 * minutes)
    fleet.workers[0].on_success(send_mail)

    fleet.run(4 * STUCK + 60 * minutes)

    assert sorted(returned) == sorted(tasks)


def test_the_threads_for_expiries_are_replaced_too(fleet):
    fleet.start()
    [worker] = fleet.workers
    behind = []
    worker.on_expired(hook_that_takes(fleet, 86400)[0])
    worker.on_expired(lambda task: behind.append(task.id))
    tasks = [fleet.submit(0, ttl_seconds=0.0001) for _ in range(3)]

    fleet.run(STUCK)
    assert len(behind) == 2
    fleet.run(STUCK)

    assert sorted(behind) == sorted(tasks)
    assert len(pool_threads(fleet)) == worker.settings.threads
