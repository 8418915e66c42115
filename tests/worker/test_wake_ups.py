"""A lone task wakes as few threads as it can, since each wake-up costs more than a quick task."""

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from buquet import Queue, Worker
from buquet.core.index import entry_of
from buquet.events.hooks import HookCall, HookCallers
from buquet.worker.run.run import Run
from buquet.worker.run.threads import Group
from buquet.worker.scheduler.finding.pace import FALLBACK_POLL_SECONDS
from buquet.worker.scheduler.scheduler import ROUND_TOLERANCE_SECONDS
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


@pytest.mark.parametrize("situation", ["announced", "unannounced", "burst"])
def test_idle_thread_needs_a_round_of_the_poll_loop_only_without_notifications(
    sqlite_queue: Queue, situation: str
) -> None:
    run = make_worker(sqlite_queue)._new_run(burst=situation == "burst")
    clock = sqlite_queue.store.clock
    run.heartbeat.beat()
    for _ in range(3):  # the scans of a new worker
        run.poller.step()
    task = sqlite_queue.submit("job", 1)
    if situation != "unannounced":
        with run.dispatcher.scheduling() as scheduler:
            scheduler.entries_announced([entry_of(sqlite_queue.ledger.batch(task.batch_id))])
    polled_at = clock.monotonic()
    run.poller.poll_once()
    while job := run.dispatcher.next(block=False):
        run.pool.do(job)
    rounds = []
    run.timer.wake = lambda within=0: rounds.append(clock.monotonic() + within)

    with waiting_for_a_job(run):
        next_round_at = min(rounds)

    if situation == "announced":  # it must still look for a task whose notification was lost
        assert polled_at + FALLBACK_POLL_SECONDS <= next_round_at
        assert next_round_at <= clock.monotonic() + FALLBACK_POLL_SECONDS + ROUND_TOLERANCE_SECONDS
    else:
        assert next_round_at <= clock.monotonic()


def test_thread_keeps_the_lone_task_that_it_has_claimed_unless_it_calls_a_hook_first(
    sqlite_queue: Queue,
) -> None:
    worker = Worker(sqlite_queue, check=False, threads=2, sweep_interval=None)
    worker.task("job")(abs)
    sqlite_queue.submit("job", 1)
    run = worker._new_run()
    run.heartbeat.beat()
    run.poller.poll_once()
    read = run.dispatcher.next(block=False)
    run.dispatcher._waiting_threads = 1

    run.pool.do(read)
    assert run.dispatcher.next_claim()
    assert not run.dispatcher._is_waking

    call = HookCall(sqlite_queue.hooks, lambda: None, ())
    run.pool._call_hooks(iter([call]), Group.POOL, lambda: None)
    assert run.dispatcher._is_waking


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
