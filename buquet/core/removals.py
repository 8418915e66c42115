"""Decides when to stop a schedule that an app has removed from its code.

A worker that starts without a schedule proves little: it may be an old one that restarts during a
deploy. So it only marks the schedule. Planners then stop the schedule once the live workers agree.
"""

from collections.abc import Collection, Mapping
from datetime import datetime, timedelta
from typing import Any

from attrs import evolve, field, frozen

from buquet.core.calls import DJANGO_PREFIX, without_queue
from buquet.core.records import WorkerRecord
from buquet.core.times import require_timezone
from buquet.pickles import public

GRACE = timedelta(seconds=90)
"""How long a schedule runs on without a live worker that declares it. That worker may be
restarting, or be a burst that cron starts every minute."""

WATCHED_FOR = timedelta(hours=1)
"""How long planners review a mark after it was last confirmed, since a worker may be starting or
suspended. Without a limit, every sweep would read the workers' records for ever."""


@public
@frozen(kw_only=True)
class Removal:
    """The mark on a schedule that a worker has found removed from its app's code."""

    owner: str
    """The name of that app's registry."""
    confirmed_at: datetime = field(validator=require_timezone)
    """When a worker without the schedule was last seen, to within half an hour."""
    undeclared_since: datetime | None = field(default=None, validator=require_timezone)
    """Since when no live worker has declared the schedule, or None if one still does."""
    stopped_at: datetime | None = field(default=None, validator=require_timezone)
    """When the schedule stopped, or None if it still runs."""
    is_function_gone: bool = False
    """Whether that worker lacked the schedule's function too."""
    extra: Mapping[str, Any] = field(factory=dict, repr=False)


def needs_review(mark: Removal, now: datetime) -> bool:
    """Return whether the live workers can still change a mark."""
    if mark.undeclared_since and not mark.stopped_at:  # the next review may come only tomorrow
        return True
    return now - (mark.stopped_at or mark.confirmed_at) < WATCHED_FOR


def confirmed(mark: Removal, now: datetime) -> Removal:
    """Return a mark after a worker without the schedule has been seen."""
    if mark.stopped_at or now - mark.confirmed_at < WATCHED_FOR / 2:
        return mark
    return evolve(mark, confirmed_at=now)


def contested(mark: Removal) -> Removal:
    """Return a mark for a schedule that a worker still declares.

    The mark stays, since that worker may have the old code, and be stopped in a moment.
    """
    return evolve(mark, undeclared_since=None, stopped_at=None)


def reviewed(
    mark: Removal, name: str, task_type: str, workers: Collection[WorkerRecord], now: datetime
) -> Removal:
    """Return what becomes of a schedule's mark, given the workers' records."""
    live = [worker for worker in workers if not worker.is_lapsed_at(now)]
    is_confirmed = any(name in worker.removed_schedules for worker in live)
    if any(may_declare(worker, name, task_type) for worker in live):
        return contested(confirmed(mark, now)) if is_confirmed else contested(mark)
    if mark.stopped_at:
        return mark
    if mark.undeclared_since is None:
        # If no worker confirms it, the current code may be that of workers that are scaled to zero.
        return evolve(mark, undeclared_since=now, confirmed_at=now) if is_confirmed else mark
    return evolve(mark, stopped_at=now) if now - mark.undeclared_since >= GRACE else mark


def is_function_gone(mark: Removal, task_type: str, live: Collection[WorkerRecord]) -> bool:
    """Return whether no worker can run the tasks of a removed schedule."""
    # A worker's record doesn't list the functions of `django.tasks`, which share their types.
    if not live or task_type.startswith(DJANGO_PREFIX):
        return mark.is_function_gone
    return not any(knows_task(worker, task_type) for worker in live)


def may_declare(worker: WorkerRecord, name: str, task_type: str) -> bool:
    """Return whether a worker declares a schedule, or knows its task and doesn't tell."""
    if worker.declared_schedules is None:
        return knows_task(worker, task_type)
    return name in worker.declared_schedules


def knows_task(worker: WorkerRecord, task_type: str) -> bool:
    """Return whether a worker's code has a task type, even if it leaves that type to others."""
    return without_queue(task_type) in worker.queue_by_type or task_type in worker.task_types
