"""How long a task has waited and run, in its latest attempt."""

from __future__ import annotations

from datetime import datetime, timedelta

from buquet.core.model import Task, TaskStatus


def waited(task: Task, now: datetime) -> timedelta | None:
    """Return the time from due to its start, its end or now; None if it never came due."""
    span = (_start(task) or task.ended_at or now) - max(task.available_at, task.created_at)
    return span if span >= timedelta(0) else None


def ran(task: Task, now: datetime) -> timedelta | None:
    """Return the time from its start to its end or now; None if it has not started."""
    start = _start(task)
    return max((task.ended_at or now) - start, timedelta(0)) if start else None


def _start(task: Task) -> datetime | None:
    """Return when it started, unless it was put back to wait after that."""
    if task.status is TaskStatus.PENDING or task.started_at is None:
        return None
    return task.started_at if task.started_at >= task.available_at else None


def last_active(run: Task) -> datetime:
    """Return when a run last changed. If it has only been planned, return when it is due."""
    return max(run.updated_at, run.available_at) if run.version == 1 else run.updated_at
