"""What an attempt leaves for the next one, and how a handler learns of a stop."""

import asyncio
import threading
from collections import Counter
from contextlib import suppress

import pytest

from buquet import PermanentError, RescheduleError, Worker, WorkerStopping, connect
from buquet.testing import Crash, FaultyStore
from tests.support.helpers import World, wait_until, work


def worker_of(queue, handler, **settings):
    worker = Worker(queue, check=False, sweep_interval=None, **settings)
    worker.task("job")(handler)
    return worker


def fail_halfway(input, context):
    data = {"rows": [1]}
    context.report_progress(0.5, data=data)
    data["rows"].append("not reported")
    raise PermanentError("no")


def test_progress_outlasts_a_replay_and_silent_attempts_but_not_a_resubmit():
    def poll(input, context):
        context.task.last_progress.data["rows"].append("not reported")
        raise RescheduleError(1)

    queue = World().queue()
    task = queue.submit("job", max_reschedules=30)
    worker_of(queue, fail_halfway).drain()
    queue.replay(task.id)
    worker_of(queue, poll).drain(retries=True)

    task = queue.get(task.id)
    assert task.history_omitted
    assert task.last_progress.data == {"rows": [1]}
    assert queue.resubmit(task.id).last_progress is None


def kill_and_recover(*, reports, keeps_record=True):
    """Return the progress of a dead worker's tasks, and the requests of their recovery."""

    def die(input, context):
        if reports:
            context.report_progress(0.5, data=7)
        worker._run.heartbeat.beat()
        mortal.die_after(len(mortal.calls) + 1)
        mortal.get("anything")

    world = World()
    task = world.queue().submit("job")
    mortal = FaultyStore(world.store)
    worker = worker_of(world.queue(mortal, seed=2), die)
    with suppress(Crash):
        worker.drain()
    if not keeps_record:
        world.queue().ledger.workers.forget(worker.settings.id)
    world.clock.advance(hours=2)  # so the same sweep deletes the record
    counted = FaultyStore(world.store)
    world.sweeper(world.queue(counted, seed=3)).sweep_once()
    task = world.queue().get(task.id)
    assert task.lost_count == 1
    return task.last_progress, Counter(call.op for call in counted.calls)


def test_a_recovery_takes_the_last_report_without_a_request():
    progress, requests = kill_and_recover(reports=True)

    assert progress.data == 7
    assert kill_and_recover(reports=False) == (None, requests)


def test_a_task_is_recovered_without_its_workers_record():
    assert kill_and_recover(reports=True, keeps_record=False)[0] is None


@pytest.mark.parametrize(("other", "status"), [(WorkerStopping, "completed"), (OSError, "failed")])
def test_exception_group_counts_as_shutdown_only_without_other_errors(other, status):
    async def throw(error):
        raise error

    async def both():
        async with asyncio.TaskGroup() as group:
            group.create_task(throw(WorkerStopping))
            group.create_task(throw(other))

    def handler(input, context):
        if not context.task.last_progress:
            context.report_progress(0.5)
            asyncio.run(both())

    queue = World().queue()
    task = queue.submit("job", max_retries=0)
    work(worker_of(queue, handler))

    assert queue.get(task.id).status == status


@pytest.mark.parametrize(
    ("at_once", "end"), [(False, ("completed", "")), (True, ("expired", "worker stopped"))]
)
def test_a_task_past_its_deadline_gets_the_grace_period(monkeypatch, at_once, end):
    def handler(input, context):
        monkeypatch.setattr(queue.store.clock, "now", lambda: task.expires_at)
        worker.stop(at_once=at_once)
        wait_until(lambda: worker._run.dispatcher.is_closed)
        context.raise_if_stopping()
        if at_once:
            has_stopped.wait(30)

    has_stopped = threading.Event()
    queue = connect("memory:")
    task = queue.submit("job", ttl=20)
    worker = worker_of(queue, handler)
    worker.run()
    has_stopped.set()

    task = queue.get(task.id)
    assert (task.status, task.expiry_reason) == end
