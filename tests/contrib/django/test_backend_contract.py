"""What any backend of `django.tasks` must do: as Django tests its own, and its database backend."""

import asyncio
import pickle
from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Any

import django
import pytest
from django.tasks import Task, task_backends
from django.tasks.signals import task_enqueued
from django.test import override_settings

from buquet.contrib.django import get_queue
from buquet.contrib.django.backend import BuquetBackend
from buquet.contrib.django.compat import InvalidTask, TaskResultDoesNotExist
from buquet.contrib.django.worker import make_worker
from buquet.testing import FakeClock
from tests.contrib.django.project.settings import BACKEND
from tests.contrib.django.project.shop import tasks as shop
from tests.contrib.django.project.shop.tasks import DONE, add, add_later, note
from tests.support.values import NOON


@pytest.fixture(autouse=True)
def _settings(clock: FakeClock) -> Iterator[None]:
    DONE.clear()
    options = {"url": "memory:", "clock": clock, "max_retries": 0}
    with override_settings(TASKS={"default": {"BACKEND": BACKEND, "OPTIONS": options}}):
        yield


@pytest.mark.parametrize("function", [add, add_later])
def test_an_enqueued_task_is_ready_until_a_worker_has_run_it(function: Any) -> None:
    seen: list[Any] = []

    def receive(sender: type, task_result: Any, **_: Any) -> None:
        seen.append((sender, task_result))

    task_enqueued.connect(receive)
    result = function.enqueue(1, two=3)
    task_enqueued.disconnect(receive)

    assert seen == [(BuquetBackend, result)]
    assert (result.status, result.is_finished, result.attempts) == ("READY", False, 0)
    assert (result.task, result.args, result.kwargs) == (function, [1], {"two": 3})
    assert (result.started_at, result.last_attempted_at, result.finished_at) == (None,) * 3

    make_worker(check=False).drain()
    assert result.status == "READY"
    asyncio.run(result.arefresh())
    assert (result.status, result.is_finished, result.attempts) == ("SUCCESSFUL", True, 1)
    assert (result.return_value, result.finished_at) == (4, NOON)


@pytest.mark.parametrize(
    ("name", "error", "text"),
    [
        ("order", shop.NoStock, "NoStock: no bread (of 3) left"),
        ("nest", ValueError, 'raise ValueError(ValueError("inner"))'),
        ("leave", SystemExit, "SystemExit: 3"),
    ],
)
def test_exception_fails_task_with_standard_python_traceback(
    name: str, error: type[BaseException], text: str
) -> None:
    arguments = ["bread (of 3)"] if name == "order" else []
    result = getattr(shop, name).enqueue(*arguments)
    make_worker(check=False).drain()
    result.refresh()

    assert result.status == "FAILED"
    (told,) = result.errors
    assert told.exception_class is error
    assert told.traceback.startswith("Traceback (most recent call last):\n")
    assert text in told.traceback
    assert told.traceback.splitlines()[-1].startswith(error.__name__)
    assert "shop/tasks.py" not in told.traceback.splitlines()[-1]
    assert "(tasks.py" not in told.traceback


def test_get_result_rejects_other_function_and_unknown_id() -> None:
    result = add.enqueue(1, 2)

    with pytest.raises(Exception, match="does not match"):
        note.get_result(result.id)
    for id in ("123", "00000000-0000-4000-8000-000000000000"):
        with pytest.raises(TaskResultDoesNotExist):
            asyncio.run(add.aget_result(id))


@pytest.mark.parametrize(
    "options",
    [
        {"priority": 101},
        {"priority": 3.1},
        {"run_after": datetime(2030, 1, 1)},  # noqa: DTZ001
        {"queue_name": "unknown"},
        {"max_retries": -1},
        {"ttl": -1},
        {"ttl": timedelta(1), "expires_at": NOON},
    ],
)
def test_options_are_refused_where_they_are_given(options: dict[str, Any]) -> None:
    with pytest.raises(InvalidTask):
        add.using(**options)


def test_a_task_is_checked_by_the_settings_of_the_moment_at_which_it_is_enqueued() -> None:
    with override_settings(TASKS={"default": {"BACKEND": BACKEND, "QUEUES": ["other"]}}):
        elsewhere = add.using(queue_name="other")

    for enqueue in (elsewhere.enqueue, lambda *args: asyncio.run(elsewhere.aenqueue(*args))):
        with pytest.raises(InvalidTask, match="other"):
            enqueue(1, 2)


def test_only_functions_of_a_module_are_tasks() -> None:
    for function in (any, lambda: None, shop.NoStock().with_traceback):
        with pytest.raises(InvalidTask, match="module level"):
            shop.task()(function)


def test_the_higher_priority_goes_first_and_then_what_has_been_due_for_longer(
    clock: FakeClock,
) -> None:
    for name, hours, priority in (
        ("fourth", 1, 5),
        ("second", 2, 20),
        ("first", 1, 20),
        ("third", 3, 10),
        ("not due", 5, 100),
    ):
        due = NOON + timedelta(hours=hours)
        note.using(priority=priority, run_after=due).enqueue(name)
    clock.advance(hours=4)
    make_worker(check=False).drain()

    assert DONE == ["first", "second", "third", "fourth"]


if django.VERSION >= (6, 1):  # earlier tasks can't be pickled

    def test_a_task_is_pickled_with_its_options() -> None:
        task = add.using(max_retries=7, priority=3)

        copy = pickle.loads(pickle.dumps(task))

        assert copy == task
        assert copy.options == {"max_retries": 7}


if django.VERSION >= (6, 1):  # the @task of 6.0 takes no options but its own

    def test_the_decorator_takes_the_options_of_a_submit() -> None:
        result = shop.punctual.enqueue()
        stored = get_queue().get(result.id)

        assert (stored.max_retries, stored.expires_at) == (1, NOON + timedelta(hours=1))


def test_a_task_and_its_backend_are_of_the_kind_that_django_expects() -> None:
    backend = task_backends["default"]

    assert isinstance(add, Task)
    assert add.using() == add
    assert (add.call(1, 2), add_later.call(1, 2)) == (3, 3)
    assert (backend.supports_defer, backend.supports_async_task) == (True, True)
    assert (backend.supports_get_result, backend.supports_priority) == (True, True)
    assert list(backend.check()) == []
