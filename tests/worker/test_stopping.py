"""A worker that stops leaves nothing behind that is still claimed."""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta

import pytest
from attrs import evolve

from buquet import Limit, Queue, TaskStatus, Worker
from buquet.clock import SystemClock
from buquet.core.keys import BATCHES, LIMITS
from buquet.store import Conflict, MemoryStore, Stored
from buquet.testing import FakeClock, FaultyStore
from buquet.worker.jobs import Claim
from buquet.worker.run.threads import Group
from tests.support.helpers import World, wait_until


class StopsWhileItClaims(FaultyStore):
    """Its worker has been told to stop by the time at which its first claim is written."""

    worker: Worker

    def put(
        self, key: str, body: bytes, *, if_match: str | None = None, if_absent: bool = False
    ) -> str | Conflict:
        if key.startswith(BATCHES) and self.worker._run is not None:
            self.worker.stop()
            dispatcher = self.worker._run.dispatcher
            with dispatcher._changed:
                assert dispatcher._changed.wait_for(lambda: dispatcher.is_closed, 30)
        return super().put(key, body, if_match=if_match, if_absent=if_absent)


def check_that_its_task_is_released(store: StopsWhileItClaims | StopsDuringAWrite) -> None:
    queue = Queue(store)
    task = queue.submit("ok", 1)
    store.worker = worker = Worker(queue, threads=1, check=False)
    worker.task("ok")(lambda input: input)

    worker.run()

    found = queue.get(task.id)
    assert (found.status, found.attempt) == (TaskStatus.PENDING, 0)
    assert [each.event for each in found.history] == ["created", "claimed", "released"]


def test_a_claim_in_progress_when_a_worker_stops_is_released() -> None:
    check_that_its_task_is_released(StopsWhileItClaims(MemoryStore()))


class TellingClock(SystemClock):
    """A clock that tells when somebody sleeps: a worker that stops does, while a write is on."""

    def __init__(self) -> None:
        self.slept = threading.Event()

    def sleep(self, seconds: float) -> None:
        self.slept.set()
        super().sleep(seconds)


class StopsDuringAWrite(FaultyStore):
    """Its worker has been told to stop at once, and waits, before a write of a batch arrives."""

    worker: Worker

    def __init__(self, which: str) -> None:
        self.waiting = TellingClock()
        super().__init__(MemoryStore(self.waiting))
        self._which = f'"{which}"'.encode()

    def put(
        self, key: str, body: bytes, *, if_match: str | None = None, if_absent: bool = False
    ) -> str | Conflict:
        if key.startswith(BATCHES) and self._which in body:
            self._which = b"none other"
            self.worker.stop(at_once=True)
            assert self.waiting.slept.wait(30)
        return super().put(key, body, if_match=if_match, if_absent=if_absent)


def test_a_claim_in_progress_when_a_worker_stops_at_once_is_released() -> None:
    check_that_its_task_is_released(StopsDuringAWrite("claimed"))


def test_immediate_stop_during_result_write_releases_running_task() -> None:
    store = StopsDuringAWrite("completed")
    queue = Queue(store)
    store.worker = worker = Worker(queue, threads=2, check=False)
    both, over = threading.Barrier(2), threading.Event()

    @worker.task("ok")
    def work(input: str) -> None:
        both.wait(30)
        if input == "long":
            over.wait(30)

    worker._registry.usage.note_duration("ok", 60)  # so that no result waits for others
    short, long = queue.submit_many([("ok", "short"), ("ok", "long")])
    worker.run()
    statuses = [queue.get(task.id).status for task in (short, long)]
    over.set()

    assert statuses == [TaskStatus.COMPLETED, TaskStatus.PENDING]


def started(run: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread


def ends_soon(thread: threading.Thread) -> bool:
    thread.join(30)
    return not thread.is_alive()


def test_a_stop_at_the_start_of_a_poll_is_not_lost_until_the_next() -> None:
    world = World(FakeClock(sleeping_advances=False))
    worker = world.worker(threads=1, sweep_interval=None, poll_max=timedelta(hours=1))
    run = worker._new_run()
    run.claims.seconds_until_flush = lambda: worker.stop() or 3600  # type: ignore[method-assign]

    assert ends_soon(started(lambda: run.work(worker._stop)))


class HoldsSweepsUp(FaultyStore):
    """Its answers to whoever reads a batch do not come."""

    def __init__(self, world: World) -> None:
        super().__init__(world.store)
        self.is_asked = threading.Event()
        self.may_answer = threading.Event()

    def get(self, key: str, *, unless: str | None = None) -> Stored | None:
        if key.startswith(BATCHES):
            self.is_asked.set()
            assert self.may_answer.wait(30)
        return super().get(key, unless=unless)


def test_a_stop_waits_for_a_stalled_sweep_until_the_grace_period_ends() -> None:
    world = World(FakeClock(sleeping_advances=False))
    world.queue().submit("unknown", 1)
    store = HoldsSweepsUp(world)
    worker = world.worker(world.queue(store, seed=2), threads=1)
    thread = started(worker.run)
    world.clock.await_waiters(5)  # poller, heartbeat, watchdog, sweeper and expiry
    world.clock.advance(minutes=1)
    assert store.is_asked.wait(30)

    worker.stop()
    wait_until(lambda: Group.POOL not in worker._run.threads._running.copy().values())
    assert thread.is_alive()
    wait_until(lambda: world.clock.advance(seconds=5) or not thread.is_alive())

    has_ended = ends_soon(thread)
    store.may_answer.set()
    assert has_ended


CHILDREN = """
import multiprocessing
from buquet import Worker, connect
queue = connect("memory:")
worker = Worker(queue, check=False)

@worker.task("job")
def job(input):
    with multiprocessing.get_context("fork").Pool(2) as pool:
        return pool.map(abs, range(-3, 0))

task = queue.submit("job")
worker.run(burst=True)
print(queue.get(task.id).result())
"""


@pytest.mark.long
def test_a_handler_can_end_the_processes_of_its_pool() -> None:
    command = [sys.executable, "-W", "ignore", "-c", CHILDREN]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as process:
        try:
            told, _ = process.communicate(timeout=30)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

    assert told == b"[3, 2, 1]\n"


HANGING_HOOK = """
import sys, threading
from buquet import Worker, connect
queue = connect("memory:")
worker = Worker(queue, threads=1, check=False)
worker.task("job")(str)

@worker.on_{occasion}
def hang(*_):
    print("hangs", flush=True)
    threading.Event().wait()

if "{occasion}" == "shutdown":
    worker.on_startup(worker.stop)
if "{occasion}" == "success":
    queue.submit("job")
worker.run()
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("occasion", "number"),
    [
        ("startup", signal.SIGTERM),
        pytest.param("success", signal.SIGINT, marks=pytest.mark.long),
        pytest.param("shutdown", signal.SIGTERM, marks=pytest.mark.long),
    ],
)
def test_a_second_signal_ends_a_worker_whose_hook_hangs(
    occasion: str, number: signal.Signals
) -> None:
    code = HANGING_HOOK.format(occasion=occasion)
    with subprocess.Popen(
        [sys.executable, "-c", code], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "hangs\n"
        for _ in range(100):  # the system may make one signal of two that come together
            process.send_signal(number)
            with suppress(subprocess.TimeoutExpired):
                process.wait(0.1)
                break

        _, errors = process.communicate(timeout=20)

    if occasion == "success":  # its thread is left behind, and `run` returns
        assert "Still running: hang" in errors
    else:
        assert process.returncode != 0
        assert "KeyboardInterrupt" in errors


def test_a_withdrawn_claim_that_had_to_run_alone_blocks_no_other():
    world = World()
    task = world.queue().submit("ok")
    run = world.worker()._new_run()
    run.heartbeat.beat()
    dispatcher = run.dispatcher
    dispatcher.begin_claiming()
    with dispatcher.scheduling() as scheduler:
        chosen = scheduler.reserve("", [evolve(task, lost_count=2)], is_next=True)
        scheduler.claims_written(chosen, [alone := Claim(chosen.tasks[0], claimed_at=0.0)])
    dispatcher.end_claiming([alone])
    with dispatcher.scheduling() as scheduler:
        assert scheduler.verdict("ok").reason

    assert dispatcher.take_overdue_claims(5.0) == [alone]

    with dispatcher.scheduling() as scheduler:
        assert not scheduler.verdict("ok").reason


def test_stopping_worker_frees_its_slot_of_a_shared_limit(world, queue):
    worker = Worker(queue, threads=1, check=False)
    worker.task("job", limit=Limit("api", concurrency=1))(lambda _: worker.stop())
    queue.submit("job")

    worker.run()

    [record] = world.store.list(LIMITS)
    assert worker.id.encode() not in world.store.get(record.key).body
