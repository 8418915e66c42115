"""What a commit changed in a batch."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Any

from attrs import field, frozen

from buquet.core import index, keys
from buquet.core.model import Batch, Revision, Task
from buquet.errors import TaskNotFound


@frozen
class AttemptError:
    """The exception that ended an attempt. The store keeps only its text."""

    task: Task
    """As it was claimed."""
    exception: BaseException
    exc_info: Any
    """What the log shows of it."""
    logger: str
    is_failure: bool = True
    """False if it asks to run the task later, which fails only a task that has waited enough."""


Errors = Mapping[str, AttemptError]
"""By task id."""


@frozen(slots=False)
class Commit:
    """A change of a batch, which has taken effect when observers see it."""

    old: Batch | None
    """The batch before it; None if this is its submit."""
    new: Batch
    """The batch after it."""
    at: datetime
    """The time at which it was worked out, by the store's clock."""
    revisions: tuple[tuple[Task, Revision], ...]
    """What it changes, with the tasks as they are after it."""
    added: tuple[str, ...]
    """The keys of the index that are written before it."""
    dropped: tuple[str, ...]
    """The keys that are deleted after it."""
    errors: Errors = field(factory=dict)
    """Those of the attempts whose outcomes it stores."""

    @classmethod
    def of(
        cls, old: Batch | None, new: Batch, at: datetime, errors: Errors | None = None
    ) -> Commit:
        """Work out what changes between two states of a batch."""
        added, dropped = index.difference(old, new)
        return cls(old, new, at, tuple(_new_revisions(old, new)), added, dropped, errors or {})

    @property
    def is_claim(self) -> bool:
        """Whether it only claims tasks. If it gets lost, they are pending again."""
        return bool(self.revisions) and all(each.event == "claimed" for _, each in self.revisions)


def _new_revisions(old: Batch | None, new: Batch) -> Iterator[tuple[Task, Revision]]:
    before = {task.id: task.version for task in old.tasks} if old else {}
    for task in new.tasks:
        known = before.get(task.id, 0)
        for revision in task.history[known - task.version :] if task.version > known else ():
            yield task, revision


def task_in(batch: Batch | None, task_id: str) -> Task:
    """Return a task from the batch that should hold it, or raise `TaskNotFound`."""
    task = batch.task(keys.check_task_id(task_id)) if batch else None
    if task is None:
        raise TaskNotFound(task_id)
    return task
