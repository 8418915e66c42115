"""Replays tasks together with their dependents."""

from __future__ import annotations

from collections.abc import Iterable

from attrs import evolve

from buquet.client.change import dependencies, update
from buquet.client.change.update import BulkChange, ChangeReport
from buquet.core import keys, transitions
from buquet.core.model import Task, TaskStatus, changed
from buquet.core.transitions import Facts
from buquet.errors import BuquetError, CannotReplay, StoreError


def replay_in_order(change: BulkChange, task_ids: Iterable[str]) -> ChangeReport:
    """Replay tasks. A refused task gets a second try, after its dependencies."""
    ids = update.normalized(task_ids)
    needs: dict[str, str] = {}

    def replay(task: Task, facts: Facts) -> Task:
        new = change.transition(task, facts)
        if task.has_dependencies:
            needs[task.id] = dependencies.needs_of(task)
        return new

    results = last = update.results_of(evolve(change, transition=replay), ids)
    refused = {
        key: needs[key] for key in ids if key in needs and isinstance(results[key], CannotReplay)
    }
    revived: set[str] = set()
    for level in dependencies.levels(refused):
        revived.update(key for key, each in last.items() if isinstance(each, Task))
        if not revived or any(isinstance(each, StoreError) for each in last.values()):
            break
        last = update.results_of(evolve(change, revived=revived), level)
        results |= last
    return update.report_of(ids, results)


def replay_with_dependents(change: BulkChange, task_ids: Iterable[str]) -> ChangeReport:
    """Replay tasks, and then their dependents, level by level.

    It passes through tasks that need no replay, so a second call finishes an interrupted one. The
    errors include dependents that stay cancelled.
    """
    ids = update.normalized(task_ids)
    first = replay_in_order(change, ids)
    revived = {task.id: task for task in first.changed}
    errors: dict[str, BuquetError] = dict(first.errors)

    def revive(task: Task, facts: Facts) -> Task:
        if _has_cascaded(task):
            return change.transition(task, facts)
        # This write defeats a check that saw the failure, and is about to cancel the task.
        return changed(task) if task.is_waiting else task

    level, passed = list(filter(keys.is_task_id, ids)), set(ids)
    while level:
        found = {task.id: task for task in change.ledger.dependencies.on(level)}
        chosen = [key for key, task in found.items() if task.is_waiting or _has_cascaded(task)]
        report = update.change_many(evolve(change, transition=revive, revived=revived), chosen)
        new = {
            task.id: task
            for task in report.changed
            if task.history[-1].event == "replayed" and task.version > found[task.id].version
        }
        # A cascade that is still spreading may cancel a task again, so its last result counts.
        again = new.keys() - (revived.keys() if change.is_dry else ())
        level = [key for key in found if key not in passed or key in again]
        passed |= found.keys()
        revived |= new
        for key in report.errors:
            revived.pop(key, None)
        errors |= report.errors
    resumed = {
        key
        for key, error in first.errors.items()
        if isinstance(error, CannotReplay) and error.status in ("pending", "running", "completed")
    }
    done = revived.keys() | (resumed if len(revived) > len(first.changed) else ())
    left = {key: error for key, error in errors.items() if key not in done}
    return ChangeReport(changed=tuple(revived.values()), errors=left)


def _has_cascaded(task: Task) -> bool:
    is_cancelled = task.status is TaskStatus.CANCELLED
    return is_cancelled and any(
        transitions.DEPENDENCY in each.details for each in task.history[-1:]
    )
