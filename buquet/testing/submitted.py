"""Asserts which tasks the code under test has submitted."""

from collections.abc import Mapping
from typing import Any, Protocol

from buquet.client.queue import Queue
from buquet.client.registry import TaskFunction
from buquet.client.submit.order import order_of
from buquet.core.model import Task
from buquet.values.encode import matches

ANY_INPUT: Any = sentinel("ANY_INPUT")
"""A sentinel that matches any input."""


class DjangoTask(Protocol):
    """A function of `django.tasks`."""

    @property
    def module_path(self) -> str:
        """The function's dotted path."""


def assert_submitted(
    queue: Queue, task_type: str | TaskFunction[..., Any] | DjangoTask, input: Any = ANY_INPUT
) -> Task:
    """Assert that a task was submitted, regardless of its status, and return the latest match.

    To test a task that has `forget_input`, call `assert_submitted` before the task runs and its
    input is deleted. That isn't possible in immediate mode, where `submit` runs the task.

    Args:
        queue: the queue to search.
        task_type: the task's type or name, or the function that was submitted.
        input: the expected input. If the input is a dict, you can pass only the keys that you want
            to check. For a `django.tasks` function, pass the arguments by name.

    Raises:
        AssertionError: if no task matches. The message lists the tasks that were submitted.
    """
    named = task_type.task_type if isinstance(task_type, TaskFunction) else task_type
    wanted = named if isinstance(named, str) else named.module_path
    found = sorted(queue.list(), key=order_of(queue.store).submitted, reverse=True)
    for task in found:
        given = task.input if task.declared_type == wanted else _arguments(queue, task)
        if wanted in (task.task_type, task.name) and _input_matches(given, input):
            return task
    with_input = "" if input is ANY_INPUT else f" with the input {input!r}"
    there = "".join(f"\n  {task.name} {_arguments(queue, task)!r}" for task in found) or " none"
    is_elsewhere = isinstance(task_type, TaskFunction) and wanted not in queue.intake.handlers
    hint = (
        "\nIts registry is not bound to this queue: call bind(queue) first." if is_elsewhere else ""
    )
    raise AssertionError(
        f"No task {wanted!r}{with_input} was submitted. Submitted tasks:{there}{hint}"
    )


def _arguments(queue: Queue, task: Task) -> Any:
    handler = queue.intake.handler(task.declared_type, task.input)
    is_call = task.name != task.declared_type
    return handler.parameters.arguments(task.input) if handler and is_call else task.input


def _input_matches(found: Any, wanted: Any) -> bool:
    if isinstance(found, Mapping) and isinstance(wanted, Mapping):
        return all(name in found and matches(found[name], value) for name, value in wanted.items())
    return wanted is ANY_INPUT or matches(found, wanted)
