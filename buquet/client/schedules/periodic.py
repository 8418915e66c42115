"""The options of a schedule, and the schedule that they describe."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timedelta, tzinfo
from typing import Any, TypedDict, cast

from attrs import field, frozen

from buquet.clock import EPOCH
from buquet.core import cron, keys, payload
from buquet.core.defaults import note_of
from buquet.core.retry import RetryPolicy
from buquet.core.schedule import CatchUp, Schedule
from buquet.core.times import Duration, moment
from buquet.errors import (
    InvalidOptions,
)
from buquet.handlers import resolve
from buquet.handlers.options import CARRIED_OVER, SubmitOptions

SMALLEST_STEP = timedelta(microseconds=1)


class PeriodicOptions(TypedDict, total=False):
    """When a schedule runs, other than its cron line, and the options of its tasks."""

    every: Duration | None
    """The time between two runs, instead of a cron line."""
    timezone: str | tzinfo
    """The time zone of the cron line, such as `Europe/Berlin`; UTC by default."""
    starts_at: datetime | None
    """No run is due before this time; now by default."""
    ends_at: datetime | None
    """No run is due at or after this time."""
    catch_up: CatchUp | str
    """Which missed runs to make up for: see `CatchUp`."""
    ttl: Duration | str | None
    """The deadline of each run, counted from when it is due; `"next"` for the time of the next."""
    priority: int
    max_retries: int
    retry_policy: RetryPolicy
    timeout_seconds: Duration | None
    max_reschedules: int | None
    headers: Mapping[str, str] | None


class ScheduleOptions(PeriodicOptions, total=False):
    """The options of `save`."""

    cron: str | None
    """A cron line such as `0 3 * * *`, or a shorthand such as `@daily`."""


@frozen
class Periodic:
    """A schedule declared in code."""

    name: str
    task_type: str
    input: Any = field(repr=False)
    options: ScheduleOptions = field(repr=False)

    def __attrs_post_init__(self) -> None:
        """Refuse options that would otherwise keep a worker from starting."""
        make_schedule(self.name, self.task_type, self.input, self.options, None, EPOCH)


def with_defaults(given: ScheduleOptions, of_submit: Mapping[str, Any]) -> ScheduleOptions:
    """Merge a schedule's options over the submit options that its runs can have."""
    defaults: Any = {name: of_submit[name] for name in (*CARRIED_OVER, "ttl") if name in of_submit}
    if "ttl_seconds" in of_submit and defaults.get("ttl") is None:
        seconds = of_submit["ttl_seconds"]
        defaults["ttl"] = None if seconds is None else resolve.span(seconds, "ttl_seconds")
    return cast(ScheduleOptions, resolve.merged(defaults, cast(SubmitOptions, given)))


def make_schedule(
    name: str,
    task_type: str,
    input: Any,
    options: ScheduleOptions,
    old: Schedule | None,
    now: datetime,
) -> Schedule:
    """Create a schedule from its options. A schedule that has begun keeps its start time."""
    payload.size(input, "input")  # refuses what is not JSON
    given = dict(resolve.known(options, ScheduleOptions))
    every, ttl = given.pop("every", None), given.pop("ttl", None)
    given["cron"], given["timezone"] = cron.normalized(
        given.get("cron"), given.get("timezone", "UTC")
    )
    if every is not None and given["timezone"] != "UTC":
        raise InvalidOptions(
            f"Schedule {name!r} runs at a fixed interval, which has no time zone. "
            "Omit timezone, or use cron instead of every."
        )
    starts_at, ends_at = (
        None if (value := given.pop(field, None)) is None else moment(value, field)
        for field in ("starts_at", "ends_at")
    )
    if starts_at is None:  # by the later of two clocks, or workers would keep correcting each other
        starts_at = min(old.starts_at, max(now, old.changed_at)) if old else now
        if ends_at is not None:  # one that has ended harms nobody, and may still be in the code
            starts_at = min(starts_at, ends_at - SMALLEST_STEP)
    terms = resolve.terms({key: given.pop(key) for key in CARRIED_OVER if key in given}, now)
    return Schedule(
        name=name,
        task_type=keys.check_task_type(task_type),
        input=payload.copy(input),
        input_defaults=note_of(input),
        every_seconds=None if every is None else resolve.span(every, "every").total_seconds(),
        starts_at=starts_at,
        ends_at=ends_at,
        ttl_seconds=None if ttl in (None, "next") else resolve.span(ttl, "ttl").total_seconds(),
        expires_at_next=ttl == "next",
        is_enabled=old.is_enabled if old else True,
        changed_at=now,
        planned_until=now,
        **{key: getattr(terms, key) for key in CARRIED_OVER},
        **given,
    )
