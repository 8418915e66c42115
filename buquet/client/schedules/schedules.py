"""`queue.schedules`: reads and changes the schedules of a queue."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from datetime import datetime
from functools import partial
from typing import Any, Unpack

from attrs import evolve

from buquet.client.intake import Intake
from buquet.client.schedules.periodic import (
    Periodic,
    PeriodicOptions,
    ScheduleOptions,
    make_schedule,
    with_defaults,
)
from buquet.client.schedules.planner import AHEAD, Planner
from buquet.client.submit import build, insert
from buquet.core import cron
from buquet.core.model import Task
from buquet.core.schedule import Schedule
from buquet.core.times import Duration, seconds
from buquet.errors import (
    DamagedObject,
    PayloadTooLarge,
    ScheduleNotFound,
    StoreUnavailable,
)
from buquet.events.hooks import HookRunner
from buquet.handlers import resolve
from buquet.ledger.ledger import Ledger
from buquet.ledger.payloads import LARGE
from buquet.ledger.schedule_records import ScheduleRecords

__all__ = ["Periodic", "PeriodicOptions", "ScheduleOptions", "Schedules"]

logger = logging.getLogger(__name__)

TRIES = 10
"""How often a change is tried while others keep winning the race."""


class Schedules:
    """The schedules of a queue: `queue.schedules`."""

    def __init__(self, ledger: Ledger, intake: Intake, hooks: HookRunner) -> None:
        self._ledger = ledger
        self._records = ScheduleRecords(ledger.store, ledger.tries)
        self._intake = intake
        self._planner = Planner(ledger, self._records, hooks)

    # --- read

    def __iter__(self) -> Iterator[Schedule]:
        """Read all schedules, by name."""
        return (saved.schedule for saved in self._records.all())

    def get(self, name: str) -> Schedule:
        """Read a schedule.

        Raises:
            ScheduleNotFound: if no schedule has this name.
        """
        saved = self._records.read(name)
        return _require_schedule(saved.schedule if saved else None, name)

    # --- change

    def save(
        self, name: str, task_type: str, input: Any = None, **options: Unpack[ScheduleOptions]
    ) -> Schedule:
        """Save a schedule, and replace any other of this name.

        Runs of the old one that are planned for later are cancelled. If nothing differs, nothing
        changes.

        Raises:
            TypeError: if there is no such option.
            InvalidOptions: if an option is out of range or contradicts another.
            InvalidPayload: if the input is not JSON, too large, or against its schema.
        """
        input = self._stored_input(task_type, input)
        settled = with_defaults(options, self._intake.options(task_type, input, {}))
        return _with_warnings(
            self._change(name, partial(make_schedule, name, task_type, input, settled))
        )

    def declare(self, given: Periodic) -> Schedule:
        """Save a schedule declared in code, unless one of its name was saved by hand.

        A disabled schedule stays disabled. A worker calls this when it starts.

        Raises:
            BuquetError: as `save` does.
        """

        def edit(old: Schedule | None, now: datetime) -> Schedule:
            if old is not None and not old.is_declared:
                logger.warning(
                    "Schedule %s was saved by hand, so the one in the code is ignored. "
                    "Delete it to use the one in the code.",
                    given.name,
                )
                return old
            new = make_schedule(given.name, given.task_type, given.input, settled, old, now)
            return evolve(new, is_declared=True)

        self._stored_input(given.task_type, given.input)
        settled = with_defaults(
            given.options, self._intake.options(given.task_type, given.input, {})
        )
        return _with_warnings(self._change(given.name, edit))

    def _stored_input(self, task_type: str, input: Any) -> Any:
        item = self._intake.item(task_type, input, {})
        if item.size > LARGE:  # the record is rewritten for each occurrence
            raise PayloadTooLarge("input", item.size, LARGE)
        return item.flagged

    def enable(self, name: str) -> Schedule:
        """Enable a schedule again, from now on.

        Raises:
            ScheduleNotFound: if no schedule has this name.
        """
        return self._change(
            name, lambda old, _: evolve(_require_schedule(old, name), is_enabled=True)
        )

    def disable(self, name: str) -> Schedule:
        """Disable a schedule. Runs that are planned for later are cancelled.

        Raises:
            ScheduleNotFound: if no schedule has this name.
        """
        return self._change(
            name, lambda old, _: evolve(_require_schedule(old, name), is_enabled=False)
        )

    def delete(self, name: str) -> None:
        """Delete a schedule. Runs that are planned for later are cancelled.

        Raises:
            ScheduleNotFound: if no schedule has this name.
        """
        try:
            self.disable(name)
        except DamagedObject as error:
            logger.warning(
                "Planned runs of schedule %s could not be cancelled and will still run: %s",
                name,
                error,
            )
        self._records.delete(name)

    def trigger(self, name: str) -> Task:
        """Submit a task of a schedule now, whenever the next run is due.

        Raises:
            ScheduleNotFound: if no schedule has this name.
        """
        schedule = self.get(name)
        deadline = schedule.deadline(self._ledger.now())
        options = resolve.like(schedule, {"expires_at": deadline})
        item = build.item(
            0, schedule.task_type, schedule.input, options, note=schedule.input_defaults
        )
        return insert.store(self._ledger, [item])[0]

    def _change(self, name: str, edit: Callable[[Schedule | None, datetime], Schedule]) -> Schedule:
        for _ in self._ledger.tries(TRIES):
            saved = self._records.read(name)
            old = saved.schedule if saved else None
            now = self._ledger.now()
            new = edit(old, now)
            if saved is not None and old is not None and new.is_like(old):
                return self._planner.withdraw(saved).schedule  # in case a change was cut short
            if written := self._planner.replace(saved, new, now):
                return written.schedule
        raise StoreUnavailable(
            f"Other processes keep changing schedule {name!r}. Nothing was changed."
        )

    # --- plan

    def plan(self, ahead: Duration = AHEAD, *, regularly: bool = False) -> int:
        """Store the runs that are due within a time, and those that were missed.

        Sweepers call this. Several may do so at the same time: each run is stored once.

        Args:
            ahead: how far to plan.
            regularly: have schedules that are saved before the next call planned this far too.

        Returns:
            How many were stored.

        Raises:
            StoreError: if the store can't be used; the rest is planned next time.
        """
        return self._planner.plan_all(seconds(ahead, what="ahead"), regularly=regularly)


def _with_warnings(schedule: Schedule) -> Schedule:
    for warning in cron.surprises(schedule.cron, schedule.timezone) if schedule.cron else ():
        logger.warning("Schedule %s: %s", schedule.name, warning)
    return schedule


def _require_schedule(schedule: Schedule | None, name: str) -> Schedule:
    if schedule is None:
        raise ScheduleNotFound(name)
    return schedule
