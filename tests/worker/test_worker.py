"""How attempts end, and that nothing a handler does harms its worker."""

import asyncio
import logging
import os
import signal
import subprocess
import sys
import threading
from contextlib import nullcontext, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from buquet import (
    CancelledError,
    ConfigurationError,
    PermanentError,
    Queue,
    RescheduleError,
    RetryableError,
    RetryPolicy,
    StoreUnavailable,
    TaskContext,
    TaskFailed,
    TaskStatus,
    Worker,
)
from buquet.core.codec import encode_batch
from buquet.core.index import entry_of, with_entry_moved
from buquet.core.keys import batch_key
from buquet.core.payload import MAX_PAYLOAD_BYTES
from buquet.store import MemoryStore
from buquet.testing import FaultyStore
from tests.support.helpers import World, raising, wait_until, work


def worker_with(world: World, handler: Any, **settings: Any) -> Worker:
    worker = Worker(world.queue(seed=2), check=False, **settings)
    worker.task("job")(handler)
    return worker


@pytest.mark.parametrize(
    "error",
    [
        ValueError("no"),
        RetryableError("busy"),
        TimeoutError("mine"),
        SystemExit(3),
        GeneratorExit(),
        BaseException("odd"),
    ],
    ids=repr,
)
def test_whatever_a_handler_raises_is_a_failed_attempt_and_the_worker_goes_on(
    world: World, error: BaseException
) -> None:
    queue = world.queue()
    bad = queue.submit("job", 1, priority=1)
    good = queue.submit("ok", 2)
    worker = worker_with(world, raising(error))
    worker.task("ok")(world.run)

    worker.drain()

    found = queue.get(bad.id)
    assert (found.status, found.attempt, found.retry_count) == (TaskStatus.PENDING, 1, 1)
    assert found.last_error is not None
    assert found.last_error.startswith(type(error).__name__)
    assert world.runs == [good.id]


def test_max_retries_of_three_means_four_attempts(world: World) -> None:
    calls: list[int] = []

    def handler(input: int, context: Any) -> None:
        calls.append(context.attempt)
        raise ValueError("never works")

    task = world.queue().submit("job", 1)
    worker = worker_with(world, handler)
    for _ in range(6):
        worker.drain()
        world.clock.advance(hours=2)

    found = world.queue().get(task.id)
    assert calls == [1, 2, 3, 4]
    assert found.status is TaskStatus.FAILED
    with pytest.raises(TaskFailed, match="never works"):
        found.result()


def test_a_permanent_error_fails_the_task_whatever_retries_are_left(world: World) -> None:
    task = world.queue().submit("job", 1)

    worker_with(world, raising(PermanentError("no such user"))).drain()

    found = world.queue().get(task.id)
    assert (found.status, found.attempt) == (TaskStatus.FAILED, 1)
    assert "no such user" in (found.last_error or "")


@pytest.mark.parametrize(
    "signal_",
    [
        RescheduleError(float("nan")),
        RescheduleError(1e300),
        RescheduleError("soon"),  # type: ignore[arg-type]
        RescheduleError(10**11),
    ],
    ids=repr,
)
def test_invalid_reschedule_fails_the_task_with_a_reason(
    world: World, signal_: RescheduleError
) -> None:
    task = world.queue().submit("job", 1, ttl_seconds=60)

    worker_with(world, raising(signal_)).drain()

    found = world.queue().get(task.id)
    assert found.status in (TaskStatus.FAILED, TaskStatus.EXPIRED)
    assert found.last_error or found.history[-1].details["reason"]


@pytest.mark.parametrize(
    ("output", "path"),
    [
        ({"when": bytearray(b"raw")}, "output.when"),
        ([1, {"a": 2j}], r"output\[1\].a"),
        (float("nan"), "output"),
        ({1: 2, "1": 3}, "output"),
        (object(), "output"),
        ("x" * MAX_PAYLOAD_BYTES, "output"),
    ],
    ids=["bytearray", "complex", "nan", "key", "object", "too large"],
)
def test_an_output_that_is_not_json_fails_the_task_and_names_the_path(
    world: World, output: Any, path: str
) -> None:
    task = world.queue().submit("job", 1)

    worker_with(world, lambda input: output).drain()

    with pytest.raises(TaskFailed, match=path):
        world.queue().get(task.id).result()


def test_a_handler_gets_a_copy_of_the_input(world: World) -> None:
    given = {"list": [1, 2]}
    task = world.queue().submit("job", given)

    def handler(input: dict[str, list[int]]) -> None:
        input["list"].append(3)
        given["list"].append(4)
        raise ValueError("after having changed it")

    worker_with(world, handler).drain()

    assert world.queue().get(task.id).input == {"list": [1, 2]}


@pytest.mark.parametrize("hook", ["on_start", "on_error", "on_retry", "middleware"])
def test_hook_mutation_of_task_does_not_reach_later_attempts(hook: str) -> None:
    queue, again = Queue(MemoryStore()), threading.Event()
    worker = Worker(queue, threads=2, check=False)
    seen: list[Any] = []

    @worker.task("job")
    def job(input: dict[str, str], context: TaskContext) -> None:
        if input.get("do") == "wait":  # so the worker keeps the batch as it knows it
            assert again.wait(20)
            return
        seen.append(input)
        if context.attempt == 1:
            raise ValueError
        again.set()

    def redact(about: Any, *_: Any) -> Any:
        task = getattr(about, "task", about)
        task.input.pop("secret", None)
        task.headers.clear()
        return nullcontext()

    getattr(worker, hook)(redact)
    given = {"do": "fail", "secret": "1"}
    soon = RetryPolicy(initial_seconds=0.01)
    inputs = [("job", {"do": "wait"}), ("job", given)]
    _, task = queue.submit_many(inputs, headers={"trace": "1"}, retry_policy=soon)
    worker.run(burst=True)

    found = queue.get(task.id)
    assert seen == [given, given]
    assert (found.input, found.headers) == (given, {"trace": "1"})


def test_error_with_surrogates_or_broken_str_is_still_stored(
    world: World,
) -> None:
    class Broken(Exception):
        def __str__(self) -> str:
            raise RuntimeError("not even this")

    queue = world.queue()
    surrogate = queue.submit("job", "a \ud800 b".encode("utf-8", "replace").decode())
    worker_with(world, raising(ValueError("a \ud800 b"))).drain()
    broken = queue.submit("job", 2)
    worker_with(world, raising(Broken())).drain()

    assert "a ? b" in (queue.get(surrogate.id).last_error or "")
    assert (queue.get(broken.id).last_error or "").startswith("Broken")


def test_a_type_without_a_handler_is_left_to_others_and_logged_once(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    queue = world.queue()
    tasks = [queue.submit("other", number) for number in range(3)]
    worker = world.worker()
    store = FaultyStore(world.store)
    worker.queue = world.queue(store)

    with caplog.at_level(logging.WARNING):
        worker.drain()

    assert {(queue.get(task.id).status, queue.get(task.id).attempt) for task in tasks} == {
        (TaskStatus.PENDING, 0)
    }
    assert [call.op for call in store.calls] == ["put", "get", "list", "delete"]
    assert sum("'other'" in each.getMessage() for each in caplog.records) == 1


def test_secrets_in_inputs_and_outputs_are_in_no_log(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    queue = world.queue()
    queue.submit("job", {"password": "s3cr3t"})
    queue.submit("job", {"password": "s3cr3t", "fail": True})
    queue.submit("job", {"password": "s3cr3t"}, ttl_seconds=0)

    def handler(input: dict[str, Any]) -> dict[str, Any]:
        if "fail" in input:
            raise ValueError("no")
        return input

    with caplog.at_level(logging.DEBUG):
        worker_with(world, handler).drain()
        world.sweeper().sweep_once(full=True)

    assert caplog.records
    assert "s3cr3t" not in caplog.text
    assert "s3cr3t" not in repr(list(queue.list()))


def test_a_cancel_request_reaches_the_handler_with_the_next_heartbeat(world: World) -> None:
    task = world.queue().submit("job", 1)
    seen: list[bool] = []
    worker = Worker(world.queue(seed=2), check=False)

    @worker.task("job")
    def handler(input: int, context: Any) -> None:
        world.queue(seed=9).cancel(task.id)
        seen.append(context.is_cancellation_requested())
        assert worker._run is not None
        worker._run.heartbeat.beat()
        worker._run.claims.refresh()
        seen.append(context.is_cancellation_requested())
        context.raise_if_cancelled()

    work(worker)

    assert seen == [False, True]
    assert world.queue().get(task.id).status is TaskStatus.CANCELLED


def skip_bad_rows(context):
    with suppress(Exception):
        context.raise_if_cancelled()
    pytest.fail("The loop went on.")


def swallow_everything(context):
    with suppress(BaseException):
        context.raise_if_cancelled()


def check_in_task_group(context):
    async def check():
        context.raise_if_cancelled()

    async def main():
        async with asyncio.TaskGroup() as group:
            group.create_task(check())

    asyncio.run(main())


@pytest.mark.parametrize("has_swallowing_middleware", [False, True])
@pytest.mark.parametrize(
    ("work", "status"),
    [
        (skip_bad_rows, "cancelled"),
        (swallow_everything, "cancelled"),
        (check_in_task_group, "cancelled"),
        (lambda context: None, "completed"),
    ],
)
def test_a_task_that_has_seen_its_cancel_is_cancelled(work, status, has_swallowing_middleware):
    queue = Queue(MemoryStore())
    worker = Worker(queue)
    if has_swallowing_middleware:
        worker.middleware(lambda _: suppress(CancelledError))

    @worker.task("import", max_retries=0)
    def handler(input, context):
        queue.cancel(context.task.id)
        work(context)

    task = queue.submit("import")
    dependent = queue.submit("import", depends_on=task, delay=60)
    worker.drain()

    assert queue.get(task.id).status == status
    assert queue.get(dependent.id).status == ("pending" if status == "completed" else "cancelled")


def test_output_is_kept_if_one_middleware_swallows_the_late_error_of_another():
    queue = Queue(MemoryStore())
    worker = Worker(queue)
    worker.middleware(lambda _: suppress(ValueError))
    worker.task("double")(lambda number: 2 * number)

    @worker.middleware
    def fail_afterwards(context):
        yield
        raise ValueError

    task = queue.submit("double", 21)
    worker.drain()

    assert queue.get(task.id).output == 42


def test_a_worker_without_handlers_says_what_to_do() -> None:
    with pytest.raises(ConfigurationError, match=r"@worker\.task"):
        Worker(Queue(MemoryStore())).run(burst=True)


@pytest.mark.parametrize(
    "function",
    [lambda: None, lambda a, b, c: None, lambda *, input: None],
    ids=["none", "three", "keyword"],
)
def test_handler_with_wrong_signature_is_rejected(function: Any) -> None:
    with pytest.raises(ConfigurationError, match=r"\(input, context\)"):
        Worker(Queue(MemoryStore())).task("job")(function)


def test_a_second_handler_for_a_type_is_refused() -> None:
    worker = Worker(Queue(MemoryStore()))
    worker.task("job")(lambda input: None)

    with pytest.raises(ConfigurationError, match="'job' already has a handler"):
        worker.task("job")(lambda input: None)


@pytest.mark.parametrize(
    "settings",
    [
        {"threads": 0},
        {"threads": "8"},
        {"lease": timedelta(seconds=0.5)},
        {"poll_min": timedelta(seconds=6)},
        {"poll_min": timedelta(0)},
        {"sweep_interval": timedelta(0)},
    ],
    ids=str,
)
def test_settings_out_of_range_are_refused_at_once(settings: dict[str, Any]) -> None:
    with pytest.raises(ConfigurationError):
        Worker(Queue(MemoryStore()), **settings)


def test_threads_run_tasks_at_the_same_time_and_a_stop_lets_them_finish() -> None:
    queue = Queue(MemoryStore())
    worker = Worker(queue, threads=4, check=False)
    together = threading.Barrier(4 + 1)  # the handlers and this thread
    stopped = threading.Event()

    @worker.task("job")
    def handler(input: int) -> int:
        together.wait(20)
        assert stopped.wait(20)
        return input

    tasks = [queue.submit("job", number) for number in range(4)]
    late = queue.submit("job", 5, delay=timedelta(hours=1))
    earlier_threads = set(threading.enumerate())
    thread = threading.Thread(target=worker.run)
    thread.start()
    together.wait(20)

    worker.stop()
    stopped.set()
    thread.join(20)

    assert not thread.is_alive()
    assert [queue.get(task.id).output for task in tasks] == [0, 1, 2, 3]
    assert queue.get(late.id).status is TaskStatus.PENDING
    assert not worker._run.threads._running
    # A thread reports its end, and then exits.
    new_threads = set(threading.enumerate()) - earlier_threads
    wait_until(lambda: not any(each.is_alive() for each in new_threads if "buquet-" in each.name))


def test_a_stop_gives_claimed_tasks_that_have_not_begun_back_at_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("buquet.worker.jobs.MAX_PREFETCH_WAIT_SECONDS", 3600)
    queue = Queue(MemoryStore())
    worker = Worker(queue, threads=1, check=False)
    worker._registry.usage.note_duration("job", 0.001)  # short tasks are claimed ahead
    begun, go_on = threading.Event(), threading.Event()

    @worker.task("job")
    def handler(input: int) -> int:
        begun.set()
        assert go_on.wait(120)
        return input

    tasks = queue.submit_many([("job", number) for number in range(5)])
    thread = threading.Thread(target=worker.run)
    thread.start()
    assert begun.wait(20)
    assert len(list(queue.list("running"))) == 5

    worker.stop()
    wait_until(lambda: len(list(queue.list("running"))) <= 1, 20)  # within the grace period
    released = [queue.get(task.id) for task in tasks[1:]]
    go_on.set()
    thread.join(20)

    assert {(each.status, each.attempt) for each in released} == {(TaskStatus.PENDING, 0)}
    assert queue.get(tasks[0].id).status is TaskStatus.COMPLETED


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_lets_running_tasks_finish_and_gives_the_old_handlers_back(
    number: signal.Signals,
) -> None:
    queue = Queue(MemoryStore())
    worker = Worker(queue, threads=2, check=False)
    before = signal.getsignal(number)

    @worker.task("job")
    def handler(input: int) -> int:
        os.kill(os.getpid(), number)
        return input

    task = queue.submit("job", 1)

    worker.run()

    assert queue.get(task.id).status is TaskStatus.COMPLETED
    assert signal.getsignal(number) is before


def test_a_signal_that_is_ignored_stays_so() -> None:
    queue = Queue(MemoryStore())
    worker = Worker(queue, check=False)
    worker.task("job")(lambda input: str(signal.getsignal(signal.SIGINT)))
    task = queue.submit("job")
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        worker.run(burst=True)
    finally:
        signal.signal(signal.SIGINT, before)

    assert queue.get(task.id).result() == str(signal.SIG_IGN)


def test_a_submit_in_the_same_process_wakes_the_worker_at_once() -> None:
    queue = Queue(MemoryStore())
    worker = Worker(
        queue, check=False, poll_min=timedelta(seconds=60), poll_max=timedelta(seconds=60)
    )
    polled = threading.Event()
    worker.task("job")(lambda input: input)
    worker.task("first")(lambda input: polled.set())
    queue.submit("first")
    thread = threading.Thread(target=worker.run)
    thread.start()
    assert polled.wait(20)

    task = queue.submit("job", 1)
    found = queue.wait(task.id, timeout=20)
    worker.stop()
    thread.join(20)

    assert found.status is TaskStatus.COMPLETED


def test_freed_thread_promptly_gets_next_task_from_held_batch() -> None:
    world = World()
    rarely = timedelta(hours=1)
    worker = Worker(
        world.queue(seed=9), check=False, threads=3, sweep_interval=None, poll_max=rarely
    )
    begun = threading.Semaphore(0)
    ends = [threading.Event() for _ in range(2)]
    end_of_all = threading.Event()

    @worker.task("other", timeout_seconds=3600)
    def _(number: int) -> None:
        begun.release()
        ends[number].wait()

    @worker.task("job", timeout_seconds=3600)
    def _(_: int) -> None:
        begun.release()
        end_of_all.wait()

    for number in range(2):
        world.queue(seed=number).submit("other", number)
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        assert begun.acquire(timeout=30)
        assert begun.acquire(timeout=30)
        world.queue(seed=3).submit_many([("job", number) for number in range(3)])
        for _ in range(30):  # the pauses between polls grow
            world.clock.await_waiters(3)  # poller, heartbeat, watchdog
            world.clock.advance(seconds=10)
        assert begun.acquire(timeout=30)

        for end in ends:
            end.set()
            assert any(
                begun.acquire(timeout=0.5) or world.clock.advance(seconds=0.1) for _ in range(10)
            ) or begun.acquire(timeout=30)  # The clock stays at one second for a slow thread.
    finally:
        for end in (*ends, end_of_all):
            end.set()
        worker.stop()
        thread.join(30)


def test_one_missed_heartbeat_is_harmless(world: World) -> None:
    store = FaultyStore(world.store)
    task = world.queue().submit("job", 1)
    worker = Worker(world.queue(store, seed=2), check=False)

    @worker.task("job")
    def handler(input: int, context: Any) -> str:
        run = worker._run
        assert run is not None
        world.clock.advance(seconds=20)
        store.fail_before(len(store.calls) + 1, StoreUnavailable("No route."))
        with pytest.raises(StoreUnavailable):
            run.heartbeat.beat()
        world.clock.advance(seconds=20)
        run.heartbeat.beat()
        world.clock.advance(seconds=30)
        assert world.sweeper().sweep_once().recovered == 0
        assert not context.lease_lost
        return "mine"

    worker.drain()

    assert world.queue().get(task.id).result() == "mine"


def test_when_all_heartbeats_fail_the_handler_sees_it_and_others_take_over(
    caplog: pytest.LogCaptureFixture,
) -> None:
    world = World()
    store = FaultyStore(world.store)
    task = world.queue().submit("job", 1)
    worker = Worker(world.queue(store, seed=2), check=False, lease=timedelta(seconds=30))
    told: list[bool] = []

    @worker.task("job")
    def handler(input: int, context: Any) -> str:
        run = worker._run
        assert run is not None
        for number in range(1, 60):
            store.fail_before(len(store.calls) + number, StoreUnavailable("No route."))
        beating = threading.Thread(target=run.heartbeat.run, args=[run.claims])
        beating.start()
        for _ in range(35):
            world.clock.await_waiters(1)
            world.clock.advance(seconds=1)
        world.clock.await_waiters(1)
        told.append(context.lease_lost)
        run.heartbeat.stop()
        beating.join(30)
        store._faults.clear()
        world.sweeper().sweep_once()
        return "too late"

    with caplog.at_level(logging.WARNING):
        work(worker)

    found = world.queue().get(task.id)
    assert told == [True]
    assert found.status is TaskStatus.PENDING
    assert "worker lost" in (found.last_error or "")
    assert sum("could not renew its lease" in each.message for each in caplog.records) == 1


def test_a_handler_may_drain_its_own_worker(world: World) -> None:
    queue = world.queue(seed=2)
    worker = Worker(queue, check=False)

    @worker.task("parent")
    def parent(input: None) -> Any:
        child = queue.submit("child")
        worker.drain()
        return queue.get(child.id).result()

    worker.task("child")(lambda input: "done")
    task = queue.submit("parent")

    worker.drain()

    assert queue.get(task.id).result() == "done"
    assert {len(each.history) for each in queue.list()} == {3}  # created, claimed, completed


def test_a_worker_that_runs_already_refuses_to_run_again() -> None:
    queue = Queue(MemoryStore())
    worker = Worker(queue, check=False)
    worker.task("job")(lambda input: worker.run(burst=True))
    task = queue.submit("job", max_retries=0)

    worker.run(burst=True)

    assert "This worker is already running" in (queue.get(task.id).last_error or "")


def test_a_burst_ends_when_nothing_is_due() -> None:
    queue = Queue(MemoryStore())
    worker = Worker(queue, check=False)
    worker.task("job")(lambda input: input and queue.submit("job", input - 1).id)
    queue.submit("job", 5)
    later = queue.submit("job", 1, delay=timedelta(hours=1))

    worker.run(burst=True)

    assert len(list(queue.list("completed"))) == 6
    assert queue.get(later.id).status is TaskStatus.PENDING


LEFT_RUNNING = """
import threading, buquet
queue = buquet.connect("sqlite:///queue.db")
worker = buquet.Worker(queue, threads=4)
begun = threading.Event()

@worker.task("job")
def job(input):
    begun.set()
    threading.Event().wait(60)

queue.submit("job", 1)
threading.Thread(target=worker.run, daemon=True).start()
assert begun.wait(30)
"""


@pytest.mark.long
def test_an_interpreter_that_exits_during_a_task_shows_no_traceback(
    tmp_path: Path,
) -> None:
    assert run_python(LEFT_RUNNING, tmp_path) == (0, "", "")


WITHOUT_POSIX_CALLS = """
import os, signal, types
del os.fork, os.register_at_fork, os.geteuid, os.mkfifo, os.O_NONBLOCK, signal.SIGALRM
import buquet
from buquet.worker import lock_files
lock_files.sys = types.SimpleNamespace(platform="win32")
queue = buquet.connect("sqlite:///queue.db")
worker = buquet.Worker(queue, threads=2)
worker.task("job")(lambda input: input)
task = queue.submit("job", 1)
worker.run(burst=True)
print(queue.wait(task.id).status)
"""


@pytest.mark.long
def test_a_worker_runs_without_the_calls_that_windows_lacks(tmp_path: Path) -> None:
    assert run_python(WITHOUT_POSIX_CALLS, tmp_path) == (0, "completed\n", "")


def run_python(code: str, folder: Path) -> tuple[int, str, str]:
    """Run a program in a process of its own; return its exit code and what it printed."""
    done = subprocess.run(
        [sys.executable, "-c", code],
        check=False,
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=60,
    )
    return done.returncode, done.stdout, done.stderr


def test_a_retry_does_not_wait_for_the_others_of_its_batch() -> None:
    queue = Queue(MemoryStore())
    worker = Worker(queue, threads=2, check=False)
    retried = threading.Event()

    @worker.task("job")
    def handler(input: str, context: Any) -> str:
        if input == "long":
            assert retried.wait(20), "the retry did not come while this was running"
        elif context.attempt == 1:
            raise ValueError("again")
        else:
            retried.set()
        return input

    soon = RetryPolicy(initial_seconds=0.05, jitter=0)
    tasks = queue.submit_many([("job", "long"), ("job", "short")], retry_policy=soon)
    thread = threading.Thread(target=worker.run)
    thread.start()
    found = queue.wait([task.id for task in tasks], timeout=30)
    worker.stop()
    thread.join(20)

    assert [task.status for task in found] == [TaskStatus.COMPLETED] * 2
    assert [task.attempt for task in found] == [1, 2]


def test_a_claim_that_fails_keeps_no_result_of_its_batch_back(world: World) -> None:
    store = FaultyStore(world.store)
    tasks = world.queue().submit_many([("job", "first"), ("job", "second")])
    worker = Worker(world.queue(store, seed=2), check=False)

    @worker.task("job")
    def handler(input: str) -> str:
        run = worker._run
        assert run is not None
        if input == "first":
            candidate = run.dispatcher._scheduler.first_batch()
            store.fail_before(len(store.calls) + 1, StoreUnavailable("No route."))
            run.dispatcher._scheduler.begin_read(candidate)
            run.pool.do(candidate)
        return input

    work(worker)

    assert [world.queue().get(task.id).output for task in tasks] == ["first", "second"]


def test_an_entry_written_far_in_the_past_is_found_within_an_hour(world: World) -> None:
    worker = world.worker()
    work(worker)
    run = worker._run
    assert run is not None
    world.clock.advance(hours=0.5)
    task = world.queue().submit("ok", 1)
    (batch,) = world.batches()
    old = with_entry_moved(batch, world.clock.now() - timedelta(hours=2), "ab")
    world.store.delete(world.ready())
    world.store.put(batch_key(batch.id), encode_batch(old))
    world.store.put(entry_of(old).key, b"")
    run.heartbeat.beat()

    run.poller.poll_once()
    assert run.dispatcher._scheduler._table.rows == {}
    world.clock.advance(hours=0.5)
    run.heartbeat.beat()
    run.poller.step()
    assert run.dispatcher.next(block=False).entry.batch_id == task.batch_id


def test_a_store_that_is_unavailable_for_a_while_costs_no_result(world: World) -> None:
    store = FaultyStore(world.store)
    task = world.queue().submit("job", 1)

    def handler(input: int) -> str:
        for number in range(1, 4):
            store.fail_before(len(store.calls) + number, StoreUnavailable("No route."))
        return "kept"

    worker = Worker(world.queue(store, seed=2), check=False)
    worker.task("job")(handler)

    worker.drain()

    assert world.queue().get(task.id).result() == "kept"
    assert world.queue().get(task.id).attempt == 1


def test_repeatedly_rescheduled_task_does_not_starve_others(
    world: World,
) -> None:
    world.queue().submit("again")
    turns: list[float] = []
    worker = world.worker(world.queue(seed=2), threads=1)

    @worker.task("again")
    def again(input: object) -> None:
        turns.append(world.clock.monotonic())
        raise RescheduleError(delay_seconds=0)

    for number in range(30):
        world.queue(seed=100 + number).submit("ok")
        worker.drain()
        world.clock.advance(seconds=0.5)

    assert len(world.runs) == 30
    assert 10 <= len(turns) <= 16


def test_a_replayed_task_no_longer_shows_the_worker_that_had_it(world: World) -> None:
    task = world.queue().submit("job", max_retries=0)
    worker = Worker(world.queue(seed=2), check=False)

    @worker.task("job")
    def fail(input: object) -> None:
        raise ValueError

    worker.drain()
    assert world.queue().get(task.id).worker_id == worker.id

    assert world.queue().replay(task.id).worker_id is None
