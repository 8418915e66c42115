"""Reads an app's `beat_schedule`, and describes its entries as the schedules that lists show."""

import logging
from datetime import timedelta
from typing import Any

from celery import schedules
from celery.beat import ScheduleEntry

from buquet.client.schedules.schedules import Periodic
from buquet.clock import EPOCH
from buquet.contrib.celery import routing
from buquet.contrib.celery.encoding import valid_name
from buquet.core.beat import BeatState
from buquet.core.calls import TRIGGER_PREFIX
from buquet.core.schedule import Schedule
from buquet.core.times import format_duration

logger = logging.getLogger(__name__)

_NO_DUE_TIMES = {"every": 1, "starts_at": EPOCH, "ends_at": EPOCH + timedelta(seconds=1)}
"""The stored timing of each entry. It has ended, so no version's planner stores any runs."""

_ENTRY_FIELDS = ("task", "schedule", "args", "kwargs", "options", "relative", "last_run_at")
_CRONTAB_FIELDS = ("minute", "hour", "day_of_month", "month_of_year", "day_of_week")


def read_entries(app: Any) -> dict[str, Any]:
    """Return the app's entries by name. A malformed entry is logged, and stops no other."""
    entries = {}
    for name, given in app.conf.beat_schedule.items():
        try:
            fields = {field: given[field] for field in _ENTRY_FIELDS if field in given}
            entries[name] = ScheduleEntry(name=name, app=app, **fields)
        except Exception:
            logger.exception("beat_schedule[%r] is not a valid entry, so it won't run.", name)
    return entries


def queue_of(entry: Any) -> str:
    """Return the name of the queue that an entry's calls are routed to."""
    app = entry.app
    function = app.tasks.get(entry.task)
    queue = entry.options.get("queue") or getattr(function, "queue", None)
    options = {"queue": queue} if queue else {}
    return routing.routed_queue(app, entry.task, options, entry.args or (), entry.kwargs)


def as_periodic(entry: Any) -> Periodic:
    """Return an entry's schedule. Its task type is that of the task which `trigger` submits."""
    # With the highest priority, a triggered call doesn't wait behind its queue's backlog twice.
    options: Any = {**_NO_DUE_TIMES, "priority": 100}
    beat = BeatState(task_name=valid_name(str(entry.task)), rhythm=_rhythm(entry.schedule))
    task_type = TRIGGER_PREFIX + queue_of(entry)
    return Periodic(schedule_name(entry), task_type, entry.name, options, beat=beat)


def is_saved_as(entry: Any, schedule: Schedule) -> bool:
    """Return whether a stored schedule describes an entry as it is now."""
    given = as_periodic(entry)
    if not (given.beat and schedule.beat) or schedule.is_removed:
        return False
    stored = (schedule.task_type, schedule.task_name, schedule.rhythm)
    return stored == (given.task_type, given.beat.task_name, given.beat.rhythm)


def schedule_name(entry: Any) -> str:
    """Return the name under which an entry is stored."""
    return valid_name(str(entry.name))


def _rhythm(when: Any) -> str:
    if type(when) is schedules.schedule:
        return f"every {format_duration(when.run_every)}"
    if isinstance(when, schedules.crontab):
        fields = [_cron_field(getattr(when, f"_orig_{field}")) for field in _CRONTAB_FIELDS]
        return f"{' '.join(fields)} {_zone_name(when.tz)}"
    # A default `repr` has an address, so each worker would save another version of the schedule.
    return repr(when) if isinstance(when, schedules.solar) else type(when).__name__


def _cron_field(given: Any) -> str:
    return str(given) if isinstance(given, str | int) else ",".join(map(str, sorted(given)))


def _zone_name(zone: Any) -> str:
    name = str(zone)
    return "local time" if name.startswith("<") else name
