"""Lets the `submit` and `submit_many` of a task function wait for the caller's transaction."""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from buquet.client.capture import Captured, capture, capture_many, future_tasks
from buquet.client.intake import NewTask, Transaction
from buquet.client.queue import Queue
from buquet.core.model import Task
from buquet.errors import InvalidOptions
from buquet.handlers.options import SubmitOptions

UNDECIDED_FIELDS = ("id", "is_duplicate")
"""The fields of a task with a key that only the store can decide."""


def submit(queue: Queue, transaction: Transaction, task: NewTask) -> Task:
    """Submit a call when a transaction commits, and return its future task."""
    [future] = _defer(queue, transaction, capture(queue, task))
    return future


def submit_many(
    queue: Queue, transaction: Transaction, tasks: Iterable[NewTask], options: SubmitOptions
) -> list[Task]:
    """Submit calls in batches when a transaction commits, and return their future tasks."""
    task_by_number = {}
    for call in capture_many(queue, tasks, options):
        for item, task in zip(call.items, _defer(queue, transaction, call), strict=True):
            task_by_number[item.number] = task
    return [task_by_number[number] for number in sorted(task_by_number)]


def undecided_error(name: str, field: str) -> InvalidOptions:
    """Return the error for reading a field of a task with a key, before that task is stored."""
    return InvalidOptions(
        f"This call of {name} has a unique, idempotency or order key, so its {field} is unknown "
        "until the task is stored. Read it after the transaction's block, or in an on_commit "
        "callback. If you did, the task was rolled back or refused, or is still in the outbox."
    )


def _defer(queue: Queue, transaction: Transaction, call: Captured) -> list[Task]:
    tasks = future_tasks(queue, call)
    if not call.task_id:
        tasks = list(map(_UndecidedTask.like, tasks))
    call.listeners.append(partial(_update_in_place, tasks))
    transaction.submit(call)
    return tasks


def _update_in_place(returned: Sequence[Task], stored: Sequence[Task]) -> None:
    for task, current in zip(returned, stored, strict=True):
        vars(task).update(vars(current))
        object.__setattr__(task, "__class__", Task)


class _UndecidedTask(Task):
    """The task of a call with a key, which turns into a plain `Task` once it is stored."""

    @classmethod
    def like(cls, task: Task) -> Task:
        """Return a copy of a task without its undecided fields."""
        undecided = object.__new__(cls)
        vars(undecided).update(vars(task))
        for name in UNDECIDED_FIELDS:
            del vars(undecided)[name]
        return undecided

    def __getattr__(self, name: str) -> Any:
        if name in UNDECIDED_FIELDS:
            raise undecided_error(self.name, name)
        raise AttributeError(f"'Task' object has no attribute {name!r}", name=name)

    def __repr__(self) -> str:
        return f"<Task {self.name}, not stored yet>"
