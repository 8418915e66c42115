"""Why a task did not start by its deadline, as far as workers' records tell."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from buquet.core.model import Task
from buquet.core.records import EVERYTHING, WorkerRecord


def why_late(task: Task, paused: Collection[str], workers: Iterable[WorkerRecord]) -> str:
    """Return the likely cause, for `Task.expiry_reason`."""
    deadline = task.expires_at
    if deadline is None or deadline <= task.created_at:
        return "submitted too late"
    if any(name in paused for name in (task.task_type, task.name, EVERYTHING)):
        return "paused"
    serving = [
        each
        for each in workers
        if task.task_type in each.task_types and each.started_at < deadline <= each.lease_expires_at
    ]
    if not serving or task.deferred_since:
        return "no worker"
    return "at its limit" if any(task.kind in each.held_back for each in serving) else "backlog"
