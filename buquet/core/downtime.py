"""Decides which of a schedule's stored runs were missed, because its workers were down.

A stored run is missed if no live worker served its type when it fell due. Nothing records each
worker's downtime, so its start is known in one of two ways. If nobody has planned the schedule,
`planners_down_since` tells. If others have, they have noted it in `Schedule.unserved_since`.
"""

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


def planners_down_since(
    schedule: Schedule, last_run: Task, now: datetime, usual_ahead: timedelta
) -> datetime | None:
    """Return when the last run was stored, if planning has stopped since then; else None."""
    late_by = overrun(schedule, now)
    ahead = schedule.planned_until - last_run.created_at
    # Whoever plans further than usual expects long gaps, and may come a little late.
    if late_by is None or late_by < ahead - usual_ahead:
        return None
    return last_run.created_at


def missed_runs(schedule: Schedule, down_since: datetime, now: datetime) -> list[datetime]:
    """Return the due times of the stored runs to skip after downtime, the latest first."""

    def may_start(due: datetime) -> bool:
        deadline = schedule.deadline(due)
        return due > down_since and (deadline is None or deadline > now)

    missed = list(takewhile(may_start, schedule.back_from(min(now, schedule.planned_until))))
    is_latest_stored = overrun(schedule, now) is None
    # A single run that is merely late starts, even with `catch_up="none"`.
    keeps_latest = is_latest_stored and (schedule.catch_up is not CatchUp.NONE or len(missed) == 1)
    return missed[1:] if keeps_latest else missed


def may_be_paused(schedule: Schedule, control: Control) -> bool:
    """Return whether a pause may hold a schedule's runs. Only workers know their named queue."""
    if any(name.startswith(QUEUE_PAUSE_PREFIX) for name in control.paused):
        return True
    return bool(pauses_that_apply(control.paused, schedule.task_type, schedule.task_name, {}))


def can_be_skipped(run: Task, now: datetime) -> bool:
    """Return whether a run is still as it was stored. One that is past its deadline must expire."""
    return run.status is TaskStatus.PENDING and run.version == 1 and not run.is_expired_at(now)
