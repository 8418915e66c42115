"""Prepares the replay of a task that has dependencies."""

from __future__ import annotations

from collections.abc import Container

from buquet.client.submit import marks
from buquet.core import dependencies, id_runs
from buquet.core.model import Task
from buquet.errors import CannotReplay, UnknownDependency
from buquet.ledger.ledger import Ledger


def secure_dependencies(
    ledger: Ledger, task: Task, *, is_dry: bool, revived: Container[str]
) -> None:
    """Mark the dependencies of an ended task again: prune no longer keeps them for it.

    A dry run only checks them, and counts the `revived` ones as pending.

    Raises:
        CannotReplay: if one is gone, or would end the task again at once.
    """
    runs = id_runs.by_batch(ledger.dependencies.needs(task))
    # Its own batch is about to be written anyway, and a mark would make that write lose.
    others = " ".join(own for batch_id, own in runs.items() if batch_id != task.batch_id)
    _require_usable(ledger, task, runs, revived if is_dry else ())
    try:
        marks.mark(ledger, [] if is_dry else [(task.batch_id, others)])
    except UnknownDependency as error:
        raise _gone(task, error.task_id) from None


def _require_usable(
    ledger: Ledger, task: Task, runs: dict[str, str], revived: Container[str]
) -> None:
    for batch_id, own in runs.items():
        batch = ledger.dependencies.batch(batch_id)
        # After a prune, another unique task may have the same id. It has no mark.
        is_same = batch and any(mark.batch_id == task.batch_id for mark in batch.marks)
        for task_id, each in dependencies.tasks_in(batch if is_same else None, own).items():
            if each is None:
                raise _gone(task, task_id)
            is_failed = dependencies.has_failed(each) and task_id not in revived
            if is_failed and task.on_dependency_failure != "run":
                advice = (
                    "Replay that one with its dependents."
                    if each.status in ("failed", "cancelled")
                    else "Resubmit both."
                )
                reason = f"Its dependency {task_id} is {each.status}. {advice}"
                raise CannotReplay(task.id, task.status, reason)


def _gone(task: Task, dependency_id: str) -> CannotReplay:
    reason = f"Its dependency {dependency_id} was deleted. Resubmit it with other dependencies."
    return CannotReplay(task.id, task.status, reason)
