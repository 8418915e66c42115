"""Attempts that run for too long, threads that do not react, and a worker that is told to stop."""

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from buquet import (
    Queue,
    RetryPolicy,
    StoreNotFound,
    TaskStatus,
    TaskTimeout,
    TooManyLostThreads,
    Worker,
)
from buquet.concurrency.shield import shielded
from buquet.store import MemoryStore
from buquet.testing import FakeClock, FaultyStore
from buquet.worker.execute.watchdog import Watchdog
from tests.support.helpers import wait_until
from tests.support.processes import await_true

pytestmark = pytest.mark.usefixtures("_no_garbage_collection")

SOON = RetryPolicy(initial_seconds=0.01, jitter=0)


@pytest.fixture
def queue() -> Queue:
    return Queue(MemoryStore())


@pytest.fixture(autouse=True)
def quick_to_give_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("buquet.worker.execute.watchdog.GRACE_BEFORE_ABANDON_SECONDS", 0.2)


@pytest.fixture(autouse=True)
def _join_abandoned_threads() -> Iterator[None]:
    """An abandoned thread logs a warning when it returns, which the next test would capture."""
    earlier_threads = set(threading.enumerate())
    yield
    for thread in set(threading.enumerate()) - earlier_threads:
        if thread.name.startswith("buquet-pool"):
            thread.join(30)


@pytest.fixture
def start_timeout(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Let each handler start its own timeout, so that a stall can't use up the time too early."""
    arm, own = Watchdog.arm, threading.local()

    def postpone(*arguments: Any) -> None:
        own.arm = partial(arm, *arguments)

    def start() -> None:
        own.arm()

    monkeypatch.setattr(Watchdog, "arm", postpone)
    return start


@contextmanager
def at_work(worker: Worker) -> Iterator[threading.Thread]:
    failures: list[BaseException] = []

    def run() -> None:
        try:
            worker.run()
        except BaseException as error:  # noqa: BLE001 -- raised again in the test's own thread
            failures.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield thread
    finally:
        worker.stop(at_once=True)
        thread.join(20)
        assert not thread.is_alive()
    if failures:
        raise failures[0]


def spin_until(gate: threading.Event) -> None:
    """Wait in Python code, where a thread can be told of its timeout at any step."""
    while not gate.is_set():
        pass


def test_a_handler_that_runs_for_too_long_is_interrupted_and_its_task_retried(
    queue: Queue, start_timeout: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("buquet.worker.execute.watchdog.GRACE_BEFORE_ABANDON_SECONDS", 60)
    seen: list[str] = []
    worker = Worker(queue, threads=1, check=False)

    @worker.task("job", timeout_seconds=0.1)
    def handler(input: Any, context: Any) -> str:
        if context.attempt == 1:
            try:
                start_timeout()
                spin_until(threading.Event())
            except TaskTimeout:
                seen.append("told")
                raise
        return "second try"

    task = queue.submit("job", 1, retry_policy=SOON)
    with at_work(worker):
        found = queue.wait(task.id, timeout=20)

    assert seen == ["told"]
    assert (found.output, found.attempt) == ("second try", 2)
    assert "timeout" in found.history[2].details["error"]


def test_except_exception_in_a_handler_does_not_swallow_its_timeout(queue: Queue) -> None:
    worker = Worker(queue, threads=1, check=False)

    @worker.task("job", timeout_seconds=0.1)
    def handler(input: Any) -> None:
        with suppress(Exception):
            spin_until(threading.Event())

    task = queue.submit("job", 1, max_retries=0)
    with at_work(worker):
        found = queue.wait(task.id, timeout=20)

    assert found.status is TaskStatus.FAILED
    assert "longer than 0.1 seconds" in (found.last_error or "")


def test_an_attempt_that_was_interrupted_is_over_though_its_handler_returns(queue: Queue) -> None:
    worker = Worker(queue, threads=1, check=False)

    @worker.task("job", timeout_seconds=0.1)
    def handler(input: Any) -> str:
        with suppress(TaskTimeout):
            spin_until(threading.Event())
        return "in spite of it"

    task = queue.submit("job", 1, max_retries=0)
    with at_work(worker):
        found = queue.wait(task.id, timeout=20)

    assert (found.status, found.output) == (TaskStatus.FAILED, None)


def test_submit_timeout_overrides_handler_timeout(queue: Queue) -> None:
    worker = Worker(queue, threads=1, check=False)

    @worker.task("job", timeout_seconds=60)
    def handler(input: Any) -> None:
        spin_until(threading.Event())

    task = queue.submit("job", 1, max_retries=0, timeout_seconds=0.1)
    with at_work(worker):
        assert queue.wait(task.id, timeout=20).status is TaskStatus.FAILED


def test_a_thread_that_does_not_react_is_replaced_and_its_late_result_dropped(
    queue: Queue, caplog: pytest.LogCaptureFixture, start_timeout: Callable[[], None]
) -> None:
    gate, left = threading.Event(), threading.Event()
    worker = Worker(queue, threads=1, check=False)

    @worker.task("stuck", timeout_seconds=0.1)
    def stuck(input: Any) -> str:
        try:
            with shielded():  # Like a system call, this delays the interruption.
                start_timeout()
                gate.wait(60)
        except TaskTimeout:
            left.set()
        return "too late"

    worker.task("job")(lambda input: input)
    first = queue.submit("stuck", 1, max_retries=0, priority=1)
    second = queue.submit("job", 2)
    with caplog.at_level(logging.WARNING), at_work(worker):
        found = queue.wait([first.id, second.id], timeout=20)
        assert worker._run is not None
        lost = worker._run.heartbeat.counters["lost_threads"]
        gate.set()
        assert left.wait(20)
        wait_until(lambda: "after it had been abandoned" in caplog.text)

    assert [task.status for task in found] == [TaskStatus.FAILED, TaskStatus.COMPLETED]
    assert "timeout" in (found[0].last_error or "")
    assert lost == 1
    assert caplog.text.count("after it had been abandoned") == 1
    assert queue.get(first.id).output is None


def test_stuck_threads_are_replaced_once_the_system_has_threads_again(
    queue: Queue,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    start_timeout: Callable[[], None],
) -> None:
    monkeypatch.setattr("buquet.worker.execute.watchdog.REPLACE_THREAD_RETRY_SECONDS", 0.05)
    has_threads, over = threading.Event(), threading.Event()
    start = threading.Thread.start

    def start_if_there_are_any(thread: threading.Thread) -> None:
        is_original = thread.name in ("buquet-pool-1", "buquet-pool-2")
        if thread.name.startswith("buquet-pool") and not (is_original or has_threads.is_set()):
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_if_there_are_any)
    worker = Worker(queue, threads=2, check=False, grace=timedelta(hours=1))

    @worker.task("stuck", timeout_seconds=0.1)
    def stuck(input: Any) -> None:
        with shielded():
            start_timeout()
            over.wait(120)

    tasks = [queue.submit("stuck", number, max_retries=0) for number in range(2)]
    with caplog.at_level(logging.WARNING), at_work(worker) as thread:
        refused = [f"is stuck with task {task.id} can't be replaced" for task in tasks]
        await_true(lambda: all(each in caplog.text for each in refused))
        has_threads.set()
        found = queue.wait([task.id for task in tasks], timeout=20)
        worker.stop()
        thread.join(30)
        assert not thread.is_alive()  # it does not wait for threads that never came to be
        assert worker._run is not None
        lost = worker._run.threads.lost  # the count falls as soon as the stuck threads end
        over.set()

    assert {task.status for task in found} == {TaskStatus.FAILED}
    assert lost == worker._run.heartbeat.counters["lost_threads"] == 2
    assert worker._run.registration.report().done.keys() == {
        "claimed",
        "failed",
    }  # only tasks are counted


def test_handlers_that_never_return_do_not_hold_the_others_up(queue: Queue) -> None:
    gate = threading.Event()
    worker = Worker(queue, threads=2, check=False)

    @worker.task("stuck", timeout_seconds=0.05)
    def stuck(input: Any) -> None:
        try:
            gate.wait(20)
        except TaskTimeout:
            gate.wait(20)

    worker.task("job")(lambda input: input)
    for number in range(2):
        queue.submit("stuck", number, max_retries=0, priority=1)
    tasks = queue.submit_many([("job", number) for number in range(50)])
    with at_work(worker):
        found = queue.wait([task.id for task in tasks], timeout=20)
        gate.set()

    assert {task.status for task in found} == {TaskStatus.COMPLETED}


def test_a_worker_with_too_many_stuck_threads_gives_up(
    queue: Queue, start_timeout: Callable[[], None]
) -> None:
    gate = threading.Event()
    worker = Worker(queue, threads=1, check=False, grace=timedelta(seconds=0.1))

    @worker.task("stuck", timeout_seconds=0.05)
    def stuck(input: Any) -> None:
        with shielded():
            start_timeout()
            gate.wait(60)

    for number in range(3):
        queue.submit("stuck", number, max_retries=0)

    with pytest.raises(TooManyLostThreads, match="2 threads"):
        worker.run()
    gate.set()


@pytest.mark.long
@pytest.mark.parametrize("count", [200, pytest.param(800, marks=pytest.mark.long)])
def test_short_tasks_never_meet_the_timeout_of_another(queue: Queue, count: int) -> None:
    worker = Worker(queue, threads=4, check=False)
    clock = FakeClock()

    def pass_the_short_timeouts() -> None:
        clock.advance(seconds=1)
        worker._run.pool.watchdog._enforce_timeouts()

    every_thread = threading.Barrier(4, action=pass_the_short_timeouts)
    worker.task("later", timeout_seconds=60)(lambda input: every_thread.wait(30))
    worker.task("job", timeout_seconds=0.5)(lambda input: input)
    tasks = queue.submit_many([("job", number) for number in range(count)], max_retries=0)

    on_fake_clock = patch(
        "buquet.worker.run.pool.Watchdog", lambda _, *rest: Watchdog(clock, *rest)
    )
    with on_fake_clock, at_work(worker):
        found = queue.wait([task.id for task in tasks], timeout=60)
        later = queue.submit_many([("later", number) for number in range(4)], max_retries=0)
        later = queue.wait([task.id for task in later], timeout=60)

    assert {task.status for task in later} == {TaskStatus.COMPLETED}
    assert [task.output for task in found] == list(range(count))


def waiting_worker(queue: Queue, gate: threading.Event, **settings: Any) -> Worker:
    worker = Worker(queue, threads=2, check=False, **settings)

    @worker.task("job")
    def handler(input: Any, context: Any) -> Any:
        begun.set()
        gate.wait(20)
        told.append(context.lease_lost)
        return input

    told: list[bool] = []
    worker.told = told  # type: ignore[attr-defined]

    begun = threading.Event()
    worker.begun = begun  # type: ignore[attr-defined]
    return worker


def test_running_tasks_are_retried_when_grace_period_ends(queue: Queue) -> None:
    gate = threading.Event()
    worker = waiting_worker(queue, gate, grace=timedelta(seconds=0.1))
    task = queue.submit("job", "mine")
    with at_work(worker) as thread:
        assert worker.begun.wait(20)  # type: ignore[attr-defined]
        worker.stop()
        thread.join(20)
        assert not thread.is_alive()
        cut_off = queue.get(task.id)
        other = Worker(queue, check=False)
        other.task("job")(lambda input: "the other's")
        other.drain()
        gate.set()

    assert (cut_off.status, cut_off.attempt) == (TaskStatus.PENDING, 1)
    found = queue.get(task.id)
    assert (found.output, found.attempt) == ("the other's", 2)
    wait_until(lambda: worker.told)  # type: ignore[attr-defined]
    assert worker.told == [True]  # type: ignore[attr-defined]


def test_a_second_stop_does_not_wait_for_the_grace_period(queue: Queue) -> None:
    gate = threading.Event()
    worker = waiting_worker(queue, gate, grace=timedelta(hours=1))
    task = queue.submit("job", 1)
    with at_work(worker) as thread:
        assert worker.begun.wait(20)  # type: ignore[attr-defined]
        worker.stop()
        worker.stop(at_once=True)
        thread.join(20)
        assert not thread.is_alive()
        gate.set()

    assert queue.get(task.id).status is TaskStatus.PENDING


def test_an_idle_worker_without_a_grace_period_stops_without_a_warning(
    queue: Queue, caplog: pytest.LogCaptureFixture
) -> None:
    worker = Worker(queue, check=False, grace=timedelta(0))
    worker.task("job")(lambda input: input)

    worker.run(burst=True)

    assert caplog.messages == []


def test_stop_before_run_makes_that_run_return_immediately(queue: Queue) -> None:
    worker = Worker(queue, check=False)
    worker.task("job")(lambda input: input)
    task = queue.submit("job", 1)

    worker.stop()
    worker.run()
    assert queue.get(task.id).status is TaskStatus.PENDING

    worker.run(burst=True)
    assert queue.get(task.id).status is TaskStatus.COMPLETED


def test_lifecycle_hooks_are_called(queue: Queue) -> None:
    told: list[str] = []
    worker = Worker(queue, check=False)
    worker.on_startup(lambda: told.append("startup"))
    worker.on_shutdown(lambda: told.append("shutdown"))
    worker.on_success(lambda task: told.append(f"success {task.output}"))
    worker.on_error(lambda task, error: told.append(f"error {error}"))
    worker.on_expired(lambda task: told.append(f"expired {task.input}"))

    @worker.task("job")
    def handler(input: str) -> str:
        if input == "bad":
            raise ValueError("no")
        return input

    queue.submit("job", "good", priority=2)
    queue.submit("job", "bad", priority=1)
    queue.submit("job", "late", ttl_seconds=0)
    worker.drain()

    assert told == ["startup", "success good", "error no", "expired late", "shutdown"]


@pytest.mark.parametrize("error", [RuntimeError, SystemExit])
@pytest.mark.parametrize("occasion", ["success", "error", "expired", "shutdown"])
def test_a_hook_that_fails_is_logged_and_harms_nothing(
    queue: Queue, occasion: str, error: type[BaseException], caplog: pytest.LogCaptureFixture
) -> None:
    def broken(*_: Any) -> None:
        raise error("the hook is broken")

    worker = Worker(queue, check=False)
    register: Callable[[Any], Any] = getattr(worker, f"on_{occasion}")
    register(broken)
    worker.task("job")(lambda input: 1 / input)
    tasks = [
        queue.submit("job", 1),
        queue.submit("job", 0, max_retries=0),
        queue.submit("job", 1, ttl_seconds=0),
    ]

    worker.drain()

    assert [queue.get(task.id).status for task in tasks] == ["completed", "failed", "expired"]
    assert "the hook is broken" in caplog.text


@pytest.mark.parametrize("output", [1j, float("nan")], ids=["complex", "nan"])
def test_an_output_that_is_not_json_reaches_the_error_hook(queue: Queue, output: Any) -> None:
    told: list[str] = []
    worker = Worker(queue, check=False)
    worker.on_error(lambda task, error: told.append(str(error)))
    worker.task("job")(lambda input: output)
    queue.submit("job", 1)

    worker.drain()

    assert len(told) == 1
    assert told[0].startswith("output is ")


def test_shutdown_hooks_run_even_if_startup_fails() -> None:
    store = FaultyStore(MemoryStore())
    worker = Worker(Queue(store), check=False)
    worker.task("job")(lambda input: input)
    told: list[str] = []
    worker.on_startup(lambda: told.append("opened"))
    worker.on_shutdown(lambda: told.append("closed"))
    store.fail_before(1, StoreNotFound("There is no such bucket."))

    with pytest.raises(StoreNotFound):
        worker.run()

    assert told == ["opened", "closed"]


def test_a_startup_hook_that_fails_keeps_the_worker_from_beginning(queue: Queue) -> None:
    worker = Worker(queue, check=False)
    worker.task("job")(lambda input: input)
    task = queue.submit("job", 1)

    @worker.on_startup
    def connect() -> None:
        raise RuntimeError("no database")

    with pytest.raises(RuntimeError, match="no database"):
        worker.run(burst=True)

    assert queue.get(task.id).status is TaskStatus.PENDING


def test_a_timeout_of_many_thousand_years_keeps_no_other_from_being_watched(queue: Queue) -> None:
    worker = Worker(queue, threads=2)
    begun, may_end = threading.Event(), threading.Event()

    @worker.task("patient")
    def be_patient(input: Any) -> None:
        begun.set()
        may_end.wait(20)

    @worker.task("job", timeout_seconds=0.1)
    def never_end(input: Any) -> None:
        while True:
            pass

    patient = queue.submit("patient", timeout_seconds=1e13)
    with at_work(worker):
        assert begun.wait(20)
        task = queue.submit("job", max_retries=0)
        assert queue.wait(task.id, timeout=20).status is TaskStatus.FAILED
        may_end.set()
        assert queue.wait(patient.id, timeout=20).status is TaskStatus.COMPLETED


def test_replaced_threads_that_return_do_not_count_toward_stuck_limit(
    queue: Queue, start_timeout: Callable[[], None]
) -> None:
    begun = [threading.Event() for _ in range(5)]
    worker = Worker(queue, threads=1, check=False)

    @worker.task("late", timeout_seconds=0.05)
    def late(number: int) -> None:
        begun[number].set()
        if number < 4:
            wait_until(lambda: worker._run.threads.lost == 0)  # The previous thread has come back.
            with shielded():
                start_timeout()
                begun[number + 1].wait(20)  # by then, this thread has been replaced

    tasks = [queue.submit("late", n, max_retries=0, priority=9 - n) for n in range(5)]
    with at_work(worker):
        found = queue.wait([task.id for task in tasks], timeout=20)

    assert [task.status for task in found] == [TaskStatus.FAILED] * 4 + [TaskStatus.COMPLETED]
