"""Why a task did not start by its deadline, as far as workers' records tell."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from datetime import datetime

from buquet.core.model import Task
from buquet.core.records import QUEUE, WorkerRecord, pauses_of, reported_queues


def why_late(
    task: Task,
    paused: Collection[str],
    workers: Collection[WorkerRecord],
    declared: Mapping[str, str] | None = None,
) -> str:
    """Return the likely cause, for `Task.expiry_reason`.

    `declared` has the queue names of the types whose functions this process knows.
    """
    deadline = task.expires_at
    if deadline is None or deadline <= task.created_at:
        return "submitted too late"
    if is_paused(task.task_type, task.name, paused, workers, deadline):
        return "paused"
    serving = [
        each
        for each in workers
        if task.task_type in each.task_types and each.started_at < deadline <= each.lease_expires_at
    ]
    if not serving and pauses_of(paused, task.task_type, task.name, declared or {}):
        return "paused"
    if not serving or task.deferred_since:
        return "no worker"
    return "at its limit" if any(task.kind in each.held_back for each in serving) else "backlog"


def is_paused(
    task_type: str,
    name: str,
    paused: Collection[str],
    workers: Collection[WorkerRecord],
    at: datetime,
) -> bool:
    """Return whether a pause covers some tasks, by the queues of the workers alive at a time."""
    has_queues = any(key.startswith(QUEUE) for key in paused)
    alive = (each for each in workers if has_queues and at <= each.lease_expires_at)
    return bool(pauses_of(paused, task_type, name, reported_queues(alive)))
