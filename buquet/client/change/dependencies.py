"""The dependencies of tasks in a bulk change: their order, and their checks before a replay."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from itertools import chain
from sys import intern

from buquet.client.submit import marks
from buquet.core import id_runs
from buquet.core.dependencies import has_failed, tasks_in
from buquet.core.model import Task
from buquet.errors import CannotReplay, DamagedObject, UnknownDependency
from buquet.ledger.ledger import Ledger


def dependencies_first(tasks: Iterable[Task]) -> Iterator[str]:
    """Yield the ids of tasks without dependencies at once, then the rest in dependency order."""
    needs: dict[str, str] = {}
    for task in tasks:
        if task.has_dependencies:
            needs[task.id] = needs_of(task)
        else:
            yield task.id
    yield from chain.from_iterable(levels(needs))


def needs_of(task: Task) -> str:
    """Return a task's dependencies for `levels`. Reporting damage is left to the change."""
    try:
        return intern(task.needs or "")
    except DamagedObject:
        return ""


def levels(needs: Mapping[str, str]) -> Iterator[list[str]]:
    """Split ids, given with their dependencies, into groups that depend only on earlier groups."""
    # The nodes are the distinct lists, since thousands of tasks may share a long one.
    sharing: dict[str, list[str]] = {}
    for task_id, runs in needs.items():
        sharing.setdefault(runs, []).append(task_id)
    sorter = TopologicalSorter(
        {runs: [needs[each] for each in id_runs.unpack(runs) if each in needs] for runs in sharing}
    )
    with suppress(CycleError):  # a unique task may have the id of one that was pruned
        sorter.prepare()
    while sharing:
        ready = sorter.get_ready()
        sorter.done(*ready)
        yield [task_id for runs in ready or list(sharing) for task_id in sharing.pop(runs)]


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
        raise _deleted_dependency_error(task, error.task_id) from None


def _require_usable(
    ledger: Ledger, task: Task, runs: dict[str, str], revived: Container[str]
) -> None:
    for batch_id, own in runs.items():
        batch = ledger.dependencies.batch(batch_id)
        # After a prune, another unique task may have the same id. It has no mark.
        is_same = batch and any(mark.batch_id == task.batch_id for mark in batch.marks)
        for task_id, each in tasks_in(batch if is_same else None, own).items():
            if each is None:
                raise _deleted_dependency_error(task, task_id)
            is_failed = has_failed(each) and task_id not in revived
            if is_failed and task.on_dependency_failure != "run":
                advice = (
                    "Replay that one with its dependents."
                    if each.status in ("failed", "cancelled")
                    else "Resubmit both."
                )
                reason = f"Its dependency {task_id} is {each.status}. {advice}"
                raise CannotReplay(task.id, task.status, reason)


def _deleted_dependency_error(task: Task, dependency_id: str) -> CannotReplay:
    reason = f"Its dependency {dependency_id} was deleted. Resubmit it with other dependencies."
    return CannotReplay(task.id, task.status, reason)
