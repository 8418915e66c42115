"""What surrounds attempts, and what is called at their turning points."""

import logging
import re
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from typing import Any

import pytest

from buquet import ConfigurationError, PermanentError, Queue, TaskContext, TaskStatus, Worker
from tests.support.helpers import World


@pytest.fixture
def worker(queue: Queue) -> Worker:
    return Worker(queue, check=False)


def test_middleware_surrounds_each_attempt_from_the_outside_in(
    queue: Queue, worker: Worker
) -> None:
    seen: list[Any] = []

    @worker.middleware
    def outer(context: TaskContext) -> Iterator[None]:
        seen.append(("outer", context.task.input, threading.get_ident()))
        try:
            yield
        finally:
            seen.append("outer is left")

    @worker.middleware
    def inner(context: TaskContext) -> AbstractContextManager[None]:
        seen.append("inner")
        return nullcontext()

    @worker.task("work", max_retries=0)
    def work(input: Any) -> None:
        seen.append(("work", threading.get_ident()))
        raise ValueError("broken")

    task = queue.submit("work", 1)
    worker.drain()

    me = threading.get_ident()
    assert seen == [("outer", 1, me), "inner", ("work", me), "outer is left"]
    assert "ValueError: broken" in (queue.get(task.id).last_error or "")


def test_middleware_exception_fails_the_attempt(queue: Queue, worker: Worker) -> None:
    @worker.middleware
    def refuse(context: TaskContext) -> Iterator[None]:
        raise PermanentError("no connection")
        yield

    worker.task("work")(lambda input: input)
    task = queue.submit("work", 1)
    worker.drain()

    assert queue.get(task.id).status is TaskStatus.FAILED
    with pytest.raises(ConfigurationError, match="coroutine"):

        @worker.middleware
        async def wrong(context: TaskContext) -> None: ...


def test_hooks_are_called_with_the_task_as_it_is_then(
    world: World, queue: Queue, worker: Worker
) -> None:
    seen: list[tuple[str, TaskStatus, int]] = []
    for name in ("start", "retry", "failed", "success"):
        getattr(worker, f"on_{name}")(
            lambda task, name=name: seen.append((name, task.status, task.attempt))
        )

    @worker.task("work", max_retries=1)
    def work(input: Any) -> None:
        if input == "fail":
            raise ValueError("broken")

    queue.submit("work", "fail")
    worker.drain()
    world.clock.advance(minutes=1)
    worker.drain()
    queue.submit("work")
    worker.drain()

    running, pending = TaskStatus.RUNNING, TaskStatus.PENDING
    assert seen == [
        ("start", running, 1),
        ("retry", pending, 1),
        ("start", running, 2),
        ("failed", TaskStatus.FAILED, 2),
        ("start", running, 1),
        ("success", TaskStatus.COMPLETED, 1),
    ]


def test_the_end_of_each_task_is_logged_with_its_duration(
    world: World, queue: Queue, worker: Worker, caplog: pytest.LogCaptureFixture
) -> None:
    @worker.task("work")
    def work(input: None) -> None:
        world.clock.advance(seconds=1.5)

    task = queue.submit("work")

    with caplog.at_level(logging.INFO, "buquet"):
        worker.drain()

    assert f"Task {task.id} (work) completed after 1.500 s." in caplog.messages


def test_the_traceback_of_the_last_error_is_kept_with_the_task_and_is_bounded(
    queue: Queue, worker: Worker
) -> None:
    def dig(depth: int) -> None:
        if not depth:
            raise ValueError("deep")
        dig_on(depth - 1)

    def dig_on(depth: int) -> None:  # Python leaves out frames that repeat
        dig(depth)

    worker.task("dig", max_retries=0)(dig)
    shallow, deep = queue.submit("dig", 0), queue.submit("dig", 90)
    worker.drain()

    trace = queue.get(shallow.id).last_traceback or ""
    assert re.search(r'test_middleware\.py", line \d+, in dig\n +raise ValueError\("deep"\)', trace)
    assert "buquet/worker" not in trace
    assert trace.endswith("\nValueError")
    assert len(queue.get(deep.id).last_traceback or "") == 3000
    assert queue.replay(deep.id).last_traceback is None


def test_a_reason_for_a_cancel_stands_in_the_history(queue: Queue) -> None:
    one, two, three = (queue.submit("work", delay=timedelta(1)) for _ in range(3))

    queue.cancel(one.id, reason="wrong customer")
    queue.cancel_many([two.id], reason="wrong price")
    queue.cancel_by_type("work", reason="wrong day")

    reasons = [queue.history(task.id)[-1].details["reason"] for task in (one, two, three)]
    assert reasons == ["wrong customer", "wrong price", "wrong day"]
