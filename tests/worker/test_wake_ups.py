"""A lone task wakes as few threads as it can, since each wake-up costs more than a quick task."""

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from buquet import Queue, Worker
from buquet.events.hooks import HookCallers
from buquet.worker.run.run import Run
from buquet.worker.run.threads import Group
from tests.support.helpers import wait_until


def make_worker(queue: Queue) -> Worker:
    worker = Worker(queue, check=False, threads=1, sweep_interval=None)
    worker.task("job")(abs)
    return worker


@contextmanager
def waiting_for_a_job(run: Run) -> Iterator[None]:
    thread = threading.Thread(target=run.dispatcher.next)
    thread.start()
    try:
        wait_until(run.dispatcher.is_idle)
        yield
    finally:
        run.dispatcher.close()
        thread.join()


@pytest.mark.parametrize(
    ("situation", "is_woken"),
    [("free", False), ("busy", True), ("burst", True), ("after a read", True)],
)
def test_idle_thread_wakes_the_poll_loop_unless_that_has_planned_for_it(
    sqlite_queue: Queue, situation: str, is_woken: bool
) -> None:
    run = make_worker(sqlite_queue)._new_run(burst=situation == "burst")
    run.heartbeat.beat()
    task = sqlite_queue.submit("job", 1)
    run.poller.poll_once()
    sqlite_queue.cancel(task.id)
    read = run.dispatcher.next(block=False)
    if situation != "after a read":
        run.pool.do(read)
    run.dispatcher.writing_threads = 0 if situation == "busy" else 1  # which count as free
    with run.dispatcher.scheduling() as scheduler:
        scheduler.plan()
    run.dispatcher.writing_threads = 0
    if situation == "after a read":
        run.pool.do(read)
    run.timer.wait(0)

    with waiting_for_a_job(run):
        assert run.timer._woken.is_set() is is_woken


@pytest.mark.parametrize("has_hook", [False, True])
def test_pool_thread_logs_its_own_lines_but_wakes_another_for_hooks(
    sqlite_queue: Queue, has_hook: bool, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "buquet")
    worker = make_worker(sqlite_queue)
    if has_hook:
        worker.on_success(lambda task: None)
    task = sqlite_queue.submit("job", 1)
    run = worker._new_run()
    wake_ups = []

    with run.registration.registered(run.heartbeat.beat, run.claims.observe):
        sqlite_queue.hooks.workers["spy"] = HookCallers(lambda: wake_ups.append(None))
        run.poller.poll_once()
        run.threads.start(Group.POOL, run.pool.do_jobs_until_closed)
        try:
            wait_until(lambda: f"Task {task.id} (job) completed" in caplog.text)
            wait_until(run.dispatcher.is_idle)
        finally:
            run.dispatcher.close()

    assert len(wake_ups) == has_hook
