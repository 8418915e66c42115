"""Whatever is raised around an attempt, its task does not stay running."""

import contextvars
import gc
import logging
import os
import signal
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import Any

import pytest

from buquet import Registry, RescheduleError, RetryPolicy, TaskContext, TaskStatus, Worker
from buquet.core.model import Batch
from tests.support.helpers import World, work

SOON = RetryPolicy(initial_seconds=1, jitter=0)


def run_one(world: World, handler: Callable[..., Any], **options: Any) -> Any:
    """Run a task once, and return it."""
    task = world.queue().submit("job", 1, **options)
    worker = Worker(world.queue(seed=2), check=False)
    worker.task("job")(handler)
    worker.drain()
    return world.queue().get(task.id)


class Unprintable(Exception):
    """An error whose text ends the program."""

    def __str__(self) -> str:
        raise SystemExit


def test_exception_whose_str_raises_fails_the_attempt(world: World) -> None:
    def handler(input: int) -> None:
        raise Unprintable

    task = run_one(world, handler, max_retries=0)

    assert task.status is TaskStatus.FAILED
    assert task.last_error.startswith("Unprintable: (its message is not available)")


class Errors(Exception):
    """A collection of errors, which passes for false as long as it is empty."""

    def __len__(self) -> int:
        return 0


@pytest.mark.parametrize("error", [Errors(), KeyboardInterrupt()], ids=repr)
def test_whatever_is_raised_in_a_thread_of_the_pool_is_a_failed_attempt(
    world: World, error: BaseException
) -> None:
    task = world.queue().submit("job", max_retries=0)
    worker = Worker(world.queue(seed=2), check=False)

    @worker.task("job")
    def handler(input: None) -> None:
        raise error

    worker.run(burst=True)

    assert world.queue().get(task.id).status is TaskStatus.FAILED


def test_ctrl_c_in_a_handler_ends_a_drain_and_uses_up_only_that_attempt(world: World) -> None:
    tasks = world.queue().submit_many([("job", number) for number in range(3)])
    worker = Worker(world.queue(seed=2), check=False)
    worker.task("job")(lambda input: signal.raise_signal(signal.SIGINT))

    with pytest.raises(KeyboardInterrupt):
        worker.drain()

    found = [world.queue().get(task.id) for task in tasks]
    assert {task.status for task in found} == {TaskStatus.PENDING}
    assert [task.attempt for task in found] == [1, 0, 0]


class Large:
    """Stands for something that takes much memory."""


def test_locals_of_failed_handler_are_freed_immediately(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL, "buquet.events.reporter")  # else it keeps the tracebacks
    kept: list[weakref.ref[Large]] = []
    world.queue().submit_many([("job", number) for number in range(3)], max_retries=0)
    worker = Worker(world.queue(seed=2), check=False)

    @worker.task("job")
    def handler(input: int) -> None:
        large = Large()
        kept.append(weakref.ref(large))
        raise ValueError

    gc.disable()
    try:
        worker.run(burst=True)
        assert [each() for each in kept] == [None] * 3
    finally:
        gc.enable()


def returns_complex(input: int) -> complex:
    return 1j


def reports_too_much(input: int, context: TaskContext) -> None:
    context.report_progress(7)


def submits_a_set(input: int) -> None:
    World().queue().submit("job", {input})


def reschedules_for_ever(input: int) -> None:
    raise RescheduleError(float("inf"))


@pytest.mark.parametrize(
    ("handler", "place"),
    [
        (returns_complex, "returns_complex"),
        (reschedules_for_ever, "reschedules_for_ever"),
        (dict, "dict"),
        (partial(returns_complex), "partial"),
        (reports_too_much, "test_outcomes.py:{}"),
        (submits_a_set, "test_outcomes.py:{}"),
    ],
)
def test_an_error_names_the_handler_or_its_line_and_no_line_of_ours(
    world: World, handler: Callable[..., Any], place: str
) -> None:
    code = getattr(handler, "__code__", None)

    task = run_one(world, handler, max_retries=0)

    assert task.status is TaskStatus.FAILED
    assert task.last_error.endswith(f" ({place.format(code and code.co_firstlineno + 1)})")


@pytest.fixture
def logging_that_raises() -> Iterator[None]:
    class Broken(logging.Filter):
        def filter(self, record: logging.LogRecord) -> bool:
            raise OSError("The log is full.")

    broken = Broken()
    logger = logging.getLogger("buquet.events.reporter")
    logger.addFilter(broken)
    yield
    logger.removeFilter(broken)


@pytest.mark.usefixtures("logging_that_raises")
def test_an_attempt_that_cannot_be_logged_has_failed_all_the_same(world: World) -> None:
    def handler(input: int) -> None:
        raise ValueError

    task = run_one(world, handler, max_retries=1, retry_policy=SOON)

    assert (task.status, task.attempt) == (TaskStatus.PENDING, 1)
    assert "ValueError" in task.last_error


def test_context_variables_of_one_task_are_not_seen_by_the_next(world: World) -> None:
    seen: contextvars.ContextVar[int] = contextvars.ContextVar("seen", default=0)
    found: list[int] = []
    for number in (1, 2):
        world.queue(seed=number).submit("job", number)
    worker = Worker(world.queue(seed=9), check=False)

    @worker.task("job")
    def handler(input: int) -> None:
        found.append(seen.get())
        seen.set(input)

    worker.drain()

    assert found == [0, 0]
    assert seen.get() == 0


def test_no_handler_begins_under_a_lease_that_has_lapsed(world: World) -> None:
    tasks = world.queue().submit_many([("ok", number) for number in range(2)])
    worker = world.worker(world.queue(seed=2), lease=timedelta(seconds=30), threads=1)
    worker._registry.usage.note_duration("ok", 0.001)  # so that both are claimed at once
    run = worker._new_run()
    run.heartbeat.beat()
    run.poller.poll_once()
    for _ in range(2):
        job = run.dispatcher.next(block=False)
        assert job is not None
        run.pool.do(job)
    world.clock.advance(seconds=31)

    job = run.dispatcher.next(block=False)
    assert job is not None
    run.pool.do(job)

    assert len(world.runs) == 1
    assert TaskStatus.RUNNING not in world.statuses().values()
    assert {task.id for task in tasks} >= set(world.runs)


def test_final_failure_logs_error_and_retry_logs_warning(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    def handler(input: int) -> None:
        raise ValueError("no")

    world.queue().submit("job", 1, max_retries=1, retry_policy=SOON)
    worker = Worker(world.queue(seed=2), check=False)
    worker.task("job")(handler)

    worker.drain()
    world.clock.advance(seconds=2)
    worker.drain()

    said = [each for each in caplog.records if each.name == "buquet.events.reporter"]
    assert [each.levelname for each in said] == ["WARNING", "ERROR"]
    assert "failed on attempt 1 of 2, and will be retried in about 1s: " in said[0].message
    assert "failed permanently on attempt 2 of 2: ValueError: no" in said[1].message


@pytest.mark.parametrize(
    ("end", "code"),
    [
        (lambda: None, 0),
        (lambda: (_ for _ in ()).throw(SystemExit(3)), 3),
        (lambda: (_ for _ in ()).throw(ValueError()), 1),
    ],
    ids=["returns", "exits", "raises"],
)
def test_a_process_that_a_handler_forked_ends_with_its_handler(
    world: World, end: Callable[[], object], code: int
) -> None:
    children: list[int] = []

    def handler(input: int) -> str:
        pid = os.fork()
        if pid == 0:
            end()
            return "the child's"
        children.append(pid)
        return "the parent's"

    task = run_one(world, handler)

    assert task.output == "the parent's"
    assert os.waitstatus_to_exitcode(os.waitpid(children[0], 0)[1]) == code


def test_a_process_that_a_handler_forked_can_use_the_queue_whatever_other_threads_held(
    world: World,
) -> None:
    queue = world.queue(seed=2)
    worker = Worker(queue, check=False)
    expired: list[str] = []
    queue.on_expired(lambda task: expired.append(task.id))
    children: list[int] = []

    @worker.task("job")
    def handler(input: int) -> None:
        assert worker._run is not None
        with holding(worker._run.dispatcher._changed):
            pid = os.fork()
        if pid == 0:
            signal.alarm(30)
            late = queue.submit("other")
            queue.mark_expired(late.id)
            raise SystemExit(0 if expired == [late.id] else 3)
        children.append(pid)

    world.queue().submit("job", 1)
    work(worker)

    assert os.waitstatus_to_exitcode(os.waitpid(children[0], 0)[1]) == 0


def test_fork_during_cached_property_computation_does_not_deadlock() -> None:
    is_at_it, may_go_on = threading.Event(), threading.Event()

    class Slow(tuple[Any, ...]):
        __slots__ = ()

        def __iter__(self) -> Iterator[Any]:
            is_at_it.set()
            may_go_on.wait(30)
            return iter(())

    thread = threading.Thread(target=lambda: batch(Slow()).unfinished)
    thread.start()
    is_at_it.wait(30)
    if (child := os.fork()) == 0:
        signal.alarm(30)
        os._exit(len(batch(()).unfinished))
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    may_go_on.set()
    thread.join()

    assert code == 0


def batch(tasks: tuple[Any, ...]) -> Batch:
    return Batch(id="1", task_type="job", tasks=tasks, due=0)


@contextmanager
def holding(lock: threading.Condition) -> Iterator[None]:
    """Have another thread hold a lock."""
    is_held, is_over = threading.Event(), threading.Event()

    def hold() -> None:
        with lock:
            is_held.set()
            is_over.wait(30)

    pid = os.getpid()
    thread = threading.Thread(target=hold)
    thread.start()
    is_held.wait(30)
    try:
        yield
    finally:
        # In a forked child, the lost thread may still hold the event's own lock.
        if os.getpid() == pid:
            is_over.set()
            thread.join()


def test_a_process_that_a_startup_hook_forked_is_no_second_worker(world: World) -> None:
    world.queue().submit("ok", 1)
    worker = world.worker(world.queue(seed=2))
    children: list[int] = []

    @worker.on_startup
    def fork() -> None:
        if pid := os.fork():
            children.append(pid)

    worker.drain()

    assert os.waitstatus_to_exitcode(os.waitpid(children[0], 0)[1]) == 0
    assert len(world.runs) == 1


def test_the_log_shows_where_an_error_was_raised_from_the_first_line_of_user_code(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    def handler(input: int) -> float:
        return input / 0

    run_one(world, handler, max_retries=0)

    assert "in handler" in caplog.text
    assert "runner.py" not in caplog.text.partition("Traceback")[2]


def test_an_output_that_is_not_json_is_logged_without_a_traceback(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    run_one(world, returns_complex)

    assert "output is of type complex" in caplog.text
    assert "Traceback" not in caplog.text


def test_an_input_that_holds_no_arguments_says_what_the_function_takes(world: World) -> None:
    tasks = Registry()
    tasks.task("job")(lambda rows: rows)
    task = world.queue().submit("job", [1], max_retries=0)

    Worker(world.queue(seed=2), tasks, check=False).drain()

    told = world.queue().get(task.id).last_error
    assert told is not None
    assert "is of type list" in told
    assert '{"rows": …}' in told
