"""Decides which of a schedule's stored runs were missed, because its workers were down."""

from datetime import datetime, timedelta
from itertools import takewhile

from buquet.core.model import Task, TaskStatus
from buquet.core.records import QUEUE_PAUSE_PREFIX, Control, pauses_that_apply
from buquet.core.schedule import CatchUp, Schedule


def overrun(schedule: Schedule, now: datetime) -> timedelta | None:
    """Return how long ago a run fell due that nobody had stored; None if there is no such run.

    This tells downtime from a busy or paused queue, whose workers keep planning.
    """
    first = None if schedule.beat else schedule.next_run(schedule.planned_until)
    return now - first if first and first <= now else None


def missed_runs(
    schedule: Schedule, last_run: Task, now: datetime, usual_ahead: timedelta
) -> list[datetime]:
    """Return the due times of the stored runs that fell into downtime, the latest first.

    Runs that were already due when `last_run` was stored have waited for other reasons.
    """
    late_by = overrun(schedule, now)
    ahead = schedule.planned_until - last_run.created_at
    # Whoever plans further than usual expects long gaps, and may come a little late.
    if late_by is None or late_by < ahead - usual_ahead:
        return []
    return list(takewhile(lambda due: due > last_run.created_at, schedule.planned_last()))


def unserved_runs(schedule: Schedule, now: datetime, tolerated: timedelta) -> list[datetime]:
    """Return the due times of the runs to skip, now that a worker serves the schedule again.

    Other workers or sweepers have kept storing them. A short gap may be a restart, or lie between
    two bursts, and a single late run is no pile.
    """
    since = schedule.unserved_since
    if since is None or now - since <= tolerated:
        return []

    def may_start(due: datetime) -> bool:
        deadline = schedule.deadline(due)
        return due > since and (deadline is None or deadline > now)

    piled = list(takewhile(may_start, schedule.back_from(now)))
    stored = [due for due in piled if due <= schedule.planned_until]
    if schedule.catch_up is CatchUp.NONE and len(piled) > 1:
        return stored
    return [due for due in stored if due != piled[0]]


def may_be_paused(schedule: Schedule, control: Control) -> bool:
    """Return whether a pause may hold a schedule's runs. Only workers know their named queue."""
    if any(name.startswith(QUEUE_PAUSE_PREFIX) for name in control.paused):
        return True
    return bool(pauses_that_apply(control.paused, schedule.task_type, schedule.task_name, {}))


def can_be_skipped(run: Task, now: datetime) -> bool:
    """Return whether a run is still as it was stored. One that is past its deadline must expire."""
    return run.status is TaskStatus.PENDING and run.version == 1 and not run.is_expired_at(now)
