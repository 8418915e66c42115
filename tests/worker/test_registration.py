"""Handlers and hooks that would never run are refused where they are written."""

import re
from collections.abc import AsyncIterator, Callable, Iterator
from datetime import timedelta
from functools import partial
from typing import Any

import pytest

from buquet import ConfigurationError, Queue, Worker
from buquet.store import MemoryStore


async def coroutine(input: Any) -> None:
    """Run nothing when it is called."""


def generator(input: Any) -> Iterator[int]:
    yield 1


async def stream(input: Any) -> AsyncIterator[int]:
    yield 1


class Caller:
    """An object that is called."""

    async def __call__(self, input: Any) -> None:
        """Run nothing when it is called."""


NOT_PLAIN = [
    coroutine,
    generator,
    stream,
    partial(coroutine),
    partial(partial(generator)),
    Caller(),
]
HOOKS = ["on_startup", "on_shutdown", "on_success", "on_error", "on_expired", "on_cancelled"]


@pytest.fixture
def worker() -> Worker:
    return Worker(Queue(MemoryStore()), check=False)


@pytest.mark.parametrize("function", NOT_PLAIN)
def test_a_handler_that_would_run_nothing_is_refused(
    worker: Worker, function: Callable[..., Any]
) -> None:
    with pytest.raises(ConfigurationError, match="Make it a plain function"):
        worker.task("job")(function)

    assert worker.task_types == ()


@pytest.mark.parametrize("function", NOT_PLAIN)
@pytest.mark.parametrize("hook", HOOKS)
def test_a_hook_that_would_run_nothing_is_refused(
    worker: Worker, hook: str, function: Callable[..., Any]
) -> None:
    with pytest.raises(ConfigurationError, match="Make it a plain function"):
        getattr(worker, hook)(function)


@pytest.mark.parametrize("function", [None, 5, "send_email"])
@pytest.mark.parametrize("register", ["task", *HOOKS])
def test_something_that_is_not_a_function_is_refused(
    worker: Worker, register: str, function: Any
) -> None:
    add = worker.task("job") if register == "task" else getattr(worker, register)

    with pytest.raises(ConfigurationError, match="is not a function"):
        add(function)


@pytest.mark.parametrize(
    ("hook", "function", "told"),
    [
        ("on_startup", lambda worker: worker, "()"),
        ("on_shutdown", lambda worker: worker, "()"),
        ("on_success", lambda: None, "(task)"),
        ("on_expired", lambda task, error: error, "(task)"),
        ("on_error", lambda task: task, "(task, exception)"),
    ],
)
def test_a_hook_that_takes_other_arguments_is_refused(
    worker: Worker, hook: str, function: Callable[..., Any], told: str
) -> None:
    with pytest.raises(ConfigurationError, match=re.escape(f"it must take {told}.")):
        getattr(worker, hook)(function)


@pytest.mark.parametrize("hook", HOOKS)
def test_hook_with_variadic_arguments_is_accepted(worker: Worker, hook: str) -> None:
    getattr(worker, hook)(print)
    getattr(worker, hook)(lambda *arguments, **options: None)


@pytest.mark.parametrize("setting", ["lease", "grace", "poll_min", "poll_max", "sweep_interval"])
@pytest.mark.parametrize("value", [10**20, "1m", timedelta(seconds=-1), timedelta.max])
def test_setting_that_is_not_a_duration_is_rejected_by_name(setting: str, value: Any) -> None:
    options: dict[str, Any] = {setting: value}

    with pytest.raises(
        ConfigurationError, match=f"^{setting} must be (a number of seconds|from 0ms|from 1)"
    ):
        Worker(Queue(MemoryStore()), **options)


def test_a_decorator_without_a_task_type_is_refused(worker: Worker) -> None:
    with pytest.raises(ConfigurationError, match=r'Write @worker.task\("send_email"\)'):

        @worker.task  # type: ignore[arg-type]
        def send_email(input: Any) -> None:
            """Never run."""
