"""The `Task` objects that deferred calls return, which the commit brings up to date."""

from collections.abc import Sequence
from typing import Any

from buquet.client.queue import Queue
from buquet.client.transactions.submits import DeferredSubmit
from buquet.core import keys
from buquet.core.model import Task
from buquet.errors import InvalidOptions


def tasks_of(queue: Queue, call: DeferredSubmit) -> list[Task]:
    """Return the tasks of a call, for its caller."""
    tasks = call.future_tasks(queue, call.promised_id)
    if not call.task_id:
        tasks = [_UndecidedTask.like(task, call) for task in tasks]

    def update_all(stored: Sequence[Task]) -> None:
        for task, current in zip(tasks, stored, strict=True):
            update(task, current)

    call.listeners.append(update_all)
    return tasks


def update(task: Task, current: Task) -> None:
    """Give a task that the caller holds the state of the stored task."""
    object.__setattr__(task, "__dict__", vars(current).copy())
    object.__setattr__(task, "__class__", Task)


class _UndecidedTask(Task):
    """The task of a call with a key, which turns into a plain `Task` once it is stored."""

    @classmethod
    def like(cls, task: Task, call: DeferredSubmit) -> Task:
        """Return a copy of a task that notices when its id is read."""
        undecided = object.__new__(cls)
        vars(undecided).update(vars(task), _promise=(call, keys.task_number(task.id)))
        del vars(undecided)["id"]
        if call.item.is_unique:
            del vars(undecided)["is_duplicate"]
        return undecided

    def __getattr__(self, name: str) -> Any:
        if name == "id":
            call, number = vars(self)["_promise"]
            return keys.task_id(call.show_id(), number)
        if name == "is_duplicate":
            raise InvalidOptions(
                f"Whether this call of {self.name} is a duplicate is decided at the commit. Read "
                "is_duplicate after the transaction's block, or in an on_commit callback. If you "
                "did, the task was rolled back, or is still in the outbox."
            )
        raise AttributeError(f"'Task' object has no attribute {name!r}", name=name)

    def __getstate__(self) -> dict[str, Any]:
        state = super().__getstate__() | {"id": self.id}
        del state["_promise"]
        return state

    def __repr__(self) -> str:
        return f"<Task {self.name}, not stored yet>"
