"""How long a task has waited and run, and why it did not start by its deadline."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from datetime import datetime, timedelta

from attrs import evolve

from buquet.core import expiry_reasons
from buquet.core.model import Task, TaskStatus, why_created_late
from buquet.core.records import (
    QUEUE_PAUSE_PREFIX,
    WorkerRecord,
    pauses_that_apply,
    reported_queue_by_type,
)

RUN_TIME_KEY = "ran_ms"
"""The key in `Revision.details` that holds how long the handler ran, when an attempt ends."""

_MAX_RUN_TIME_MS = 10**12
"""A longer time is damage, and might not fit in a `timedelta`."""


def now_or_last_change(task: Task, now: datetime) -> datetime:
    """Return the later of `now` and the task's last change, whose writer's clock may be ahead."""
    return max(now, task.updated_at)


def is_due(task: Task, now: datetime) -> bool:
    """Return whether a task is pending, and due by `now` or by the time of its last change."""
    return task.status is TaskStatus.PENDING and task.available_at <= now_or_last_change(task, now)


def waited(task: Task, now: datetime) -> timedelta | None:
    """Return how long a task has waited since it was due; None if it is not due yet.

    The wait lasts until a worker claimed the task, or it ended, or else until `now`.
    """
    start = max(task.available_at, task.created_at)
    end = _last_attempt_started_at(task) or task.ended_at or now
    span = end - start
    if span >= timedelta(0):
        return span
    # The wait of a task that is due can be negative only because clocks differ.
    was_never_delayed = task.available_at <= task.created_at
    return timedelta(0) if is_due(task, now) or was_never_delayed else None


def ran(task: Task, now: datetime) -> timedelta | None:
    """Return how long a task's latest attempt has run; None if it has not started."""
    start = _last_attempt_started_at(task)
    return run_time(task, start, task.ended_at or now) if start else None


def run_time(task: Task, claimed_at: datetime, end: datetime) -> timedelta:
    """Return the handler's own time in the latest attempt, or else the time from claim to `end`.

    No time is stored while the attempt runs, if its worker was lost, or by versions up to 0.5.
    """
    for revision in reversed(task.history):
        if revision.event == "claimed":
            break
        milliseconds = revision.details.get(RUN_TIME_KEY)
        if isinstance(milliseconds, int) and 0 <= milliseconds <= _MAX_RUN_TIME_MS:
            return timedelta(milliseconds=milliseconds)
    return max(end - claimed_at, timedelta(0))


def _last_attempt_started_at(task: Task) -> datetime | None:
    """Return when the latest attempt started; None if none did, or the task was postponed since."""
    if task.status is TaskStatus.PENDING or task.started_at is None:
        return None
    return task.started_at if task.started_at >= task.available_at else None


def ended_at(task: Task) -> datetime:
    """Return when a task ended, or else when it last changed."""
    return task.ended_at or task.updated_at


def last_activity_at(run: Task) -> datetime:
    """Return when a scheduled task last changed; for an untouched one, at least its due time."""
    return max(run.updated_at, run.available_at) if run.version == 1 else run.updated_at


def has_expired_after_failure(task: Task) -> bool:
    """Return whether a task expired after its last attempt had failed or lost its worker."""
    if not (task.expired_at and task.attempt):
        return False
    reason = task.expiry_reason
    if reason == expiry_reasons.BY_OPERATOR:
        return False
    for revision in reversed(task.history):
        if revision.event in ("rescheduled", "deferred"):
            return False
        if revision.event == "claimed":
            # An attempt that neither fails nor is lost gives its number back.
            if revision.details.get("attempt") == task.attempt:
                return True
            if reason == expiry_reasons.RETRY_TOO_LATE:  # its handler has rescheduled it
                return False
    return False


def workers_alive_for(
    task: Task, workers: Iterable[WorkerRecord], read_at: datetime
) -> Iterator[WorkerRecord]:
    """Yield the workers that were probably alive while a task was due, for `why_late`.

    A lease doesn't show that: it outlasts a killed worker, and a live worker renews it after its
    record was read.

    Args:
        task: the task that has missed its deadline.
        workers: the workers' records.
        read_at: a time at which those records were up to date.
    """
    due_at = max(task.available_at, task.created_at)
    for worker in workers:
        lease_end = worker.lease_expires_at
        half_lease = (lease_end - worker.heartbeat_at) / 2
        is_heartbeat_on_time = read_at - worker.heartbeat_at < half_lease
        if is_heartbeat_on_time:
            yield evolve(worker, lease_expires_at=max(lease_end, task.expires_at or lease_end))
        elif worker.heartbeat_at > due_at:
            yield worker


def why_late(
    task: Task,
    paused: Collection[str],
    workers: Collection[WorkerRecord],
    declared: Mapping[str, str] | None = None,
) -> str:
    """Return the likely reason why a task missed its deadline, for `Task.expiry_reason`.

    `declared` maps the task types that are registered in this process to their queue names.
    """
    deadline = task.expires_at
    if deadline is None or deadline <= task.created_at:
        return why_created_late(task)
    if is_paused(task.task_type, task.name, paused, workers, deadline):
        return expiry_reasons.PAUSED
    serving = [
        worker
        for worker in workers
        if task.task_type in worker.task_types
        and worker.started_at < deadline <= worker.lease_expires_at
    ]
    if not serving and pauses_that_apply(paused, task.task_type, task.name, declared or {}):
        return expiry_reasons.PAUSED
    if not serving or task.deferred_since:
        return expiry_reasons.NO_WORKER
    is_held_back = any(task.kind in each.held_back for each in serving)
    return expiry_reasons.AT_LIMIT if is_held_back else expiry_reasons.BACKLOG


def is_paused(
    task_type: str,
    name: str,
    paused: Collection[str],
    workers: Collection[WorkerRecord],
    at: datetime,
) -> bool:
    """Return whether tasks of this type and name are paused.

    Their queue name comes from the workers that are alive at the time `at`.
    """
    queue_by_type = {}
    if any(key.startswith(QUEUE_PAUSE_PREFIX) for key in paused):
        alive = (worker for worker in workers if at <= worker.lease_expires_at)
        queue_by_type = reported_queue_by_type(alive)
    return bool(pauses_that_apply(paused, task_type, name, queue_by_type))
