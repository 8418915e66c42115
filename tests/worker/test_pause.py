"""Pausing a queue: no task begins until somebody resumes it."""

import json
import threading
from datetime import timedelta

import pytest

from buquet import InvalidOptions, Queue, TaskStatus, Worker, connect
from buquet.testing import FakeClock
from tests.support.helpers import World


@pytest.mark.parametrize("paused", [None, "ok"])
def test_a_paused_type_does_not_begin_and_its_deadline_passes(paused: str | None) -> None:
    world = World()
    queue = world.queue()
    late, task = queue.submit("ok", ttl_seconds=60), queue.submit("ok")
    other = queue.submit("email")
    queue.pause(paused, by="ann")

    world.clock.advance(minutes=1)
    world.worker().drain()

    assert queue.paused()[paused or "*"].by == "ann"
    assert queue.stats().paused == (paused or "*",)
    statuses = world.statuses()
    assert statuses[late.id] is TaskStatus.EXPIRED
    assert statuses[task.id] is TaskStatus.PENDING
    assert (statuses[other.id] is TaskStatus.COMPLETED) == (paused == "ok")

    queue.resume(paused)
    world.worker().drain()
    assert all(status.is_final for status in world.statuses().values())
    assert queue.paused() == {}


def test_a_worker_at_work_obeys_within_a_heartbeat_and_goes_on_when_resumed() -> None:
    clock = FakeClock(sleeping_advances=False)
    queue = connect("memory:", clock=clock)
    worker = Worker(queue, check=False, sweep_interval=None, threads=1, lease=timedelta(seconds=30))
    done = threading.Event()
    worker.task("ok")(lambda input: done.set())
    thread = threading.Thread(target=worker.run)
    thread.start()
    clock.await_waiters(3)  # poll loop, heartbeat and watchdog

    queue.pause()
    clock.advance(seconds=10)
    clock.await_waiters(3)
    task = queue.submit("ok")
    for _ in range(5):
        clock.advance(seconds=5)
        clock.await_waiters(3)
    assert queue.get(task.id).status is TaskStatus.PENDING

    queue.resume()
    for _ in range(200):
        if done.wait(0.05):  # the clock must not run away from the thread that is to run it
            break
        clock.advance(seconds=1)
        clock.await_waiters(3)
    assert done.wait(30)
    worker.stop()
    thread.join(30)
    assert not thread.is_alive()


def test_burst_does_not_wait_for_paused_tasks() -> None:
    queue = Queue(World().store)
    queue.submit("ok")
    queue.pause("ok")
    worker = Worker(queue, check=False)
    worker.task("ok")(print)

    worker.run(burst=True)

    assert [task.status for task in queue.list()] == [TaskStatus.PENDING]


def test_an_invalid_task_type_can_not_be_paused() -> None:
    with pytest.raises(InvalidOptions, match="not a task type"):
        World().queue().pause("a b")


def test_a_damaged_record_of_pauses_stops_no_worker(caplog: pytest.LogCaptureFixture) -> None:
    world = World()
    queue = world.queue()
    for damage in (b"[1]", b"{", b'{"paused": 5}'):
        world.store.put("control.json", damage)
        task = queue.submit("ok")
        world.worker().drain()
        assert world.statuses()[task.id] is TaskStatus.COMPLETED
    assert "nothing counts as paused" in caplog.text

    queue.pause("ok")
    assert set(queue.paused()) == {"ok"}


def test_the_record_of_pauses_keeps_what_a_newer_version_has_put_there() -> None:
    world = World()
    queue = world.queue()
    pause = {"since": "2026-01-01T00:00:00Z", "by": "ann", "why": "a move"}
    newer = {"limits": {"ok": 5}, "paused": {"mail": pause}}
    world.store.put("control.json", json.dumps(newer).encode())

    assert set(queue.paused()) == {"mail"}
    queue.pause("ok")

    stored = world.store.get("control.json")
    assert stored is not None
    kept = json.loads(stored.body)
    assert kept["limits"] == {"ok": 5}
    assert kept["paused"]["mail"]["why"] == "a move"


def test_a_type_is_not_resumed_alone_while_everything_is_paused() -> None:
    queue = World().queue()
    queue.pause("ok")
    queue.pause()

    with pytest.raises(InvalidOptions, match="Everything is paused, ok included"):
        queue.resume("ok")
    assert set(queue.paused()) == {"*", "ok"}

    for name in queue.paused():
        queue.resume(name)
    assert queue.paused() == {}
