"""A worker that has reached `max_tasks` or `max_memory` claims no more, and waits for its tasks."""

import logging
from collections import Counter

import pytest
from attrs import evolve

from buquet.worker.lifetime import memory
from buquet.worker.lifetime.memory import MEGABYTE

GRACE = 30


def start(fleet, *, max_tasks=1, burst=False, **settings):
    """Start a worker. Return it, and a list that gets an item when its stop begins."""
    endings = []
    fleet.start(grace=GRACE, burst=burst)
    [worker] = fleet.workers
    worker.settings = evolve(
        worker.settings, max_tasks=max_tasks, on_ending=lambda: endings.append(True), **settings
    )
    return worker, endings


def has_exited(fleet):
    return not any(each.name.endswith("/main") for each in fleet.engine.fibers_of(*fleet.processes))


def state(fleet, task_id):
    task = fleet.queue.get(task_id)
    return task.status, task.attempt


@pytest.mark.parametrize("burst", [False, True])
@pytest.mark.parametrize("grace", [0, GRACE])
def test_the_last_task_may_outlast_the_grace_period(fleet, tmp_path, burst, grace):
    health_file = tmp_path / "health"
    task = fleet.submit(600)
    _, endings = start(fleet, burst=burst, grace=grace, health_file=health_file)
    fleet.run(500)
    health_file.unlink()
    later = fleet.submit(0)

    fleet.run(10)

    assert health_file.exists()
    assert not endings  # from then on, the command and the supervisor count down to a kill
    assert fleet.queue.workers()[0].lease_expires_at > fleet.queue.now()

    fleet.run(92)

    assert has_exited(fleet)
    assert state(fleet, task) == ("completed", 1)
    assert fleet.queue.get(later).history[-1].event == "created"


def test_earlier_tasks_are_waited_for_too_and_surplus_claims_released(fleet):
    long = fleet.submit(600)
    start(fleet, max_tasks=2)
    fleet.run(10)
    short = fleet.submit_batch([0] * 5)

    fleet.run(20)
    assert sorted(state(fleet, each) for each in short) == [("completed", 1)] + [("pending", 0)] * 4
    fleet.run(572)

    assert has_exited(fleet)
    assert state(fleet, long) == ("completed", 1)


def test_a_handler_is_asked_to_stop_after_the_grace_period(fleet):
    def resume(_, context):
        while True:
            context.raise_if_stopping()
            fleet.bucket.clock.sleep(0.5)

    fleet.handler = resume
    task = fleet.submit(0)
    start(fleet)

    fleet.run(GRACE - 1)
    assert state(fleet, task) == ("running", 1)
    fleet.run(3)

    assert has_exited(fleet)
    assert state(fleet, task) == ("pending", 0)


@pytest.mark.parametrize("cause", ["stop", "max_time"])
def test_shutdown_starts_a_full_grace_period(fleet, cause):
    task = fleet.submit(600)
    worker, _ = start(fleet, max_time=100 if cause == "max_time" else None)
    fleet.run(100)
    if cause == "stop":
        worker.stop()

    fleet.run(GRACE - 1)
    assert state(fleet, task) == ("running", 1)
    fleet.run(3)

    assert has_exited(fleet)
    assert state(fleet, task) == ("pending", 1)


def test_the_timeout_of_the_last_task_ends_the_wait(fleet):
    task = fleet.submit(600, timeout_seconds=100, max_retries=0)
    start(fleet)

    fleet.run(110)

    assert has_exited(fleet)
    assert state(fleet, task) == ("failed", 1)


def test_late_tasks_expire_during_the_wait(fleet):
    fleet.submit(600)
    worker, _ = start(fleet)
    expired = []
    worker.on_expired(lambda task: expired.append(task.id))
    fleet.run(100)

    late = fleet.submit(0, ttl_seconds=10)
    fleet.run(20)

    assert expired == [late]


def test_a_hook_gets_only_the_grace_period(fleet):
    fleet.submit(100)
    worker, _ = start(fleet)
    worker.on_success(lambda _: fleet.bucket.clock.sleep(86400))

    fleet.run(100 + GRACE + 2)

    assert has_exited(fleet)


@pytest.mark.parametrize(("threads", "reports"), [(1, 0), (2, 1)])
def test_a_worker_lingers_after_the_default_grace_period_at_most_if_a_thread_is_idle(
    fleet, caplog, threads, reports
):
    logging.disable(logging.NOTSET)
    fleet.submit(600)
    start(fleet, threads=threads, grace=3600)

    fleet.run(GRACE - 1)
    assert "--processes" not in caplog.text
    for seconds in (7, 600):
        fleet.run(seconds)
        assert caplog.text.count("--processes") == reports


def leak(fleet, monkeypatch, *, initial_mb, per_task_mb):
    """Make the process's memory grow with each task that has ended."""
    logging.disable(logging.NOTSET)
    monkeypatch.setattr(
        memory, "resident_bytes", lambda: (initial_mb + fleet.ended * per_task_mb) * MEGABYTE
    )


def test_max_memory_waits_for_running_tasks_and_releases_the_others(fleet, monkeypatch, caplog):
    leak(fleet, monkeypatch, initial_mb=100, per_task_mb=40)
    long = fleet.submit(600)
    start(fleet, max_tasks=None, max_memory=200 * MEGABYTE, threads=2)
    fleet.run(10)
    short = fleet.submit_batch([0.02] * 20)

    fleet.run(600)

    assert has_exited(fleet)
    assert state(fleet, long) == ("completed", 1)
    states = Counter(state(fleet, each) for each in short)
    assert states == {("completed", 1): 3, ("pending", 0): 17}
    assert caplog.text.count("Reached max_memory") == 1
    assert "using 220 MB of 200 MB, after starting with 100 MB" in caplog.text


def test_worker_that_starts_above_max_memory_runs_tasks_until_it_has_doubled(
    fleet, monkeypatch, caplog
):
    leak(fleet, monkeypatch, initial_mb=100, per_task_mb=10)
    fleet.submit_batch([0.02] * 20)
    start(fleet, max_tasks=None, max_memory=50 * MEGABYTE, threads=1)

    fleet.run(60)

    assert has_exited(fleet)
    assert fleet.ended == 11
    assert caplog.text.count("Raise the limit") == 1


def test_memory_is_not_read_after_each_of_many_quick_tasks(fleet, monkeypatch):
    reads = []
    monkeypatch.setattr(memory, "resident_bytes", lambda: reads.append(True) or MEGABYTE)
    fleet.submit_batch([0] * 100)
    start(fleet, max_tasks=None, max_memory=2 * MEGABYTE)

    fleet.finish()

    assert 1 < len(reads) < 30
