"""Stores the upcoming runs of schedules in advance, as ordinary tasks.

Every sweeper does this planning. A run's task id is derived from its schedule and its due time, so
each run is stored once, however many sweepers there are. A sweeper stores the runs first and
records that in the schedule afterwards, so no run is lost if it dies in between.
"""

import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import cache, partial
from itertools import islice, takewhile

from attrs import evolve, frozen

from buquet.client.submit import build
from buquet.concurrency.fan_out import act_on_each
from buquet.core import index, keys, removals, transitions
from buquet.core.index import MIN_PRUNE_AGE
from buquet.core.model import RUN_AUTHOR_PREFIX, TYPED_TEXT, Batch, Task, TaskStatus
from buquet.core.records import WorkerRecord
from buquet.core.schedule import MAX_PLAN_AHEAD, CatchUp, Schedule
from buquet.core.transitions import Facts
from buquet.errors import DamagedObject, StoreUnavailable, TaskNotFound
from buquet.events.hooks import HookRunner
from buquet.handlers.options import INHERITED_OPTIONS
from buquet.handlers.resolve import Terms
from buquet.ledger.ledger import Ledger
from buquet.ledger.reader import Loaded
from buquet.ledger.schedule_records import SavedSchedule, ScheduleRecords
from buquet.store import Listed
lazy from buquet.client.query.runs import last_run
lazy from buquet.core import downtime
lazy from buquet.core.defaults import has_types

logger = logging.getLogger(__name__)

PLAN_AHEAD = timedelta(minutes=3)
"""How far ahead runs are planned by default, for a sweeper that sweeps once a minute."""

MAX_STRANDED_RUNS = 600
"""How many past runs of a removed schedule are looked at: ten minutes of the shortest interval."""


@frozen
class Planner:
    """Stores the upcoming runs of schedules as tasks, and cancels them if a schedule changes."""

    _ledger: Ledger
    _records: ScheduleRecords
    _hooks: HookRunner
    _with_current_options: Callable[[Schedule], Schedule]

    def plan_all(self, ahead: timedelta, *, regularly: bool) -> int:
        """Plan all schedules, several at a time. Return how many runs were stored."""
        control = self._ledger.control.read()
        seconds = ahead.total_seconds() if ahead > PLAN_AHEAD else 0.0
        if regularly and control.plan_ahead_seconds != seconds:
            control = self._ledger.control.change(partial(evolve, plan_ahead_seconds=seconds))
        if not control.has_schedules:
            return 0
        now = self._ledger.now()
        until = now + ahead

        # Not locked: two threads that both find it empty only repeat the reads.
        read_workers = cache(lambda: list(self._ledger.workers.all()))
        served_types = cache(partial(self._served_types, now))

        def plan(listed: Listed) -> int:
            saved = self._records.current(listed)
            if saved is None:
                return 0
            if saved.schedule.removal and removals.needs_review(saved.schedule.removal, now):
                saved = self._review_removal(saved, read_workers(), now)
                if saved is None:
                    return 0
            saved = self._withdraw_outdated(saved, now, until)
            if saved.schedule.catch_up is not CatchUp.ALL:
                # Before the new plan is recorded, which erases the only sign of the downtime, and
                # while the schedule still has the `ttl` of the stored runs.
                saved = self._track_workers(saved, served_types, now, until)
            return self._plan(self._follow_function(saved), now, until)

        return sum(act_on_each(plan, self._records.listed(), name="plan"))

    def _follow_function(self, saved: SavedSchedule) -> SavedSchedule:
        """Store the function's current options. It is no new version, so planned runs stay."""
        current = self._with_current_options(saved.schedule)
        if current == saved.schedule:
            return saved
        return self._records.write(current, saved.etag) or SavedSchedule(current, saved.etag)

    def _served_types(self, now: datetime) -> set[str]:
        live = self._ledger.workers.live(now, but="")
        return {task_type for worker in live for task_type in worker.task_types}

    def _track_workers(
        self,
        saved: SavedSchedule,
        served_types: Callable[[], set[str]],
        now: datetime,
        until: datetime,
    ) -> SavedSchedule:
        """Note that a schedule's workers are down. Once downtime ends, skip the missed runs."""
        schedule = saved.schedule
        may_be_returning_worker = bool(schedule.unserved_since and self._hooks.workers)
        must_check = may_be_returning_worker or schedule.to_plan(now, until)  # saves a listing
        is_unserved = must_check and schedule.task_type not in served_types()
        is_worker_back = must_check and schedule.unserved_since and not is_unserved
        cleared = evolve(schedule, unserved_since=None) if schedule.unserved_since else schedule
        if is_worker_back:
            self._skip_missed_runs(schedule, now)
            return self._records.write(cleared, saved.etag) or saved
        self._skip_missed_runs(cleared, now)  # only a worker's return ends an unserved period
        if is_unserved and not schedule.unserved_since:
            # This is stored with the plan, so that it takes no write of its own.
            return SavedSchedule(evolve(schedule, unserved_since=now), saved.etag)
        return saved

    def _review_removal(
        self, saved: SavedSchedule, workers: Sequence[WorkerRecord], now: datetime
    ) -> SavedSchedule | None:
        """Stop or resume a marked schedule, and return it as saved; None if it has been deleted."""
        old = saved.schedule
        removal = old.removal and removals.reviewed(
            old.removal, old.name, old.task_type, workers, now
        )
        new = evolve(old, removal=removal)
        if new == old:
            return saved
        if new.is_removed:
            written = self.replace(saved, new, self._ledger.now())
            if written:
                logger.info("Schedule %s has stopped, since no worker declares it.", old.name)
                self._skip_stranded_runs(old, workers, now)
        else:  # not as a new version, so that one that was stopped by mistake catches up
            written = self._records.write(new, saved.etag)
        return written or self._records.read(old.name)

    def _skip_stranded_runs(
        self, schedule: Schedule, workers: Sequence[WorkerRecord], now: datetime
    ) -> None:
        """Cancel the runs that fell due during a removal, if their function is gone too.

        They would wait for ever, fail, or all start together after a rollback.
        """
        mark = schedule.removal
        live = [worker for worker in workers if not worker.is_lapsed_at(now)]
        if mark is None or not removals.is_function_gone(mark, schedule.task_type, live):
            return
        since = (mark.undeclared_since or now) - PLAN_AHEAD  # a sweep notices it only after a while
        since = next(schedule.back_from(since), since)  # the deploy may have followed downtime
        stored = schedule.back_from(min(now, schedule.planned_until))
        due_times = islice(takewhile(lambda due: due >= since, stored), MAX_STRANDED_RUNS)
        self._skip_runs(schedule, due_times, "its schedule was removed", even_if_deferred=True)

    def replace(
        self, saved: SavedSchedule | None, new: Schedule, now: datetime
    ) -> SavedSchedule | None:
        """Save a new version of a schedule, store its upcoming runs, and return it as saved.

        Return None if another process has written the schedule first.
        """
        old = saved.schedule if saved else None
        new = self._as_unplanned_version(new, old, now)
        if old and (run := last_run(self._ledger, old, now)):  # the new version has other run ids
            new = evolve(new, triggered_id=run.id)
        if old is not None:
            if new.is_active and new.catch_up is not CatchUp.ALL:
                self._skip_missed_runs(evolve(old, catch_up=new.catch_up), now)
            new = self._store_missed_runs(new, old, now)
            new = evolve(new, planned_until=new.takes_over_at(old, now))
            if new.beat and not old.beat:
                last_run_at = old.beat_counts_from(now)
                beat = evolve(new.beat, last_run_at=last_run_at, handed_over=new.withdrawn)
                new = evolve(new, beat=beat)
        # From now on, sweepers look for schedules.
        control = self._ledger.control.change(partial(evolve, has_schedules=True))
        written = self._records.write(new, saved.etag if saved else None)
        if written is not None:
            written = self.withdraw(written)
            seconds = max(control.plan_ahead_seconds, PLAN_AHEAD.total_seconds())
            seconds = min(seconds, MAX_PLAN_AHEAD.total_seconds())
            self._plan(written, now, now + timedelta(seconds=seconds))
        return written

    def _skip_missed_runs(self, schedule: Schedule, now: datetime) -> None:
        """After downtime, cancel the stored runs that fell due while no worker served them."""
        down_since = None
        if downtime.overrun(schedule, now) is not None:
            schedule = self._with_unrecorded_runs(schedule)
            down_since = self._planners_down_since(schedule, now)
        # A short gap may be a restart, or lie between two bursts.
        if schedule.unserved_since and now - schedule.unserved_since > PLAN_AHEAD:
            down_since = min(down_since or now, schedule.unserved_since)
        missed = downtime.missed_runs(schedule, down_since, now) if down_since else []
        if missed and not downtime.may_be_paused(schedule, self._ledger.control.read()):
            self._skip_runs(schedule, missed, "it was missed during downtime")

    def _planners_down_since(self, schedule: Schedule, now: datetime) -> datetime | None:
        last_due = next(schedule.planned_last(), None)
        if last_due is None or last_due <= schedule.changed_at:  # this version has stored none
            return None
        last_run = self._read_run(schedule.batch_id(last_due))
        if last_run is None:
            return None
        return downtime.planners_down_since(schedule, last_run, now, PLAN_AHEAD)

    def _with_unrecorded_runs(self, schedule: Schedule) -> Schedule:
        """Count runs as planned that a planner has stored ahead just before it died."""
        for due in schedule.after(schedule.planned_until):
            run = self._read_run(schedule.batch_id(due))
            if run is None or run.created_at >= due:  # another planner may be catching up
                break
            schedule = evolve(schedule, planned_until=due)
        return schedule

    def _read_run(self, batch_id: str) -> Task | None:
        try:
            batch = self._ledger.batch(batch_id)
        except DamagedObject as error:
            self._ledger.log_skipped(batch_id, error)
            return None
        return batch.tasks[0] if batch and batch.tasks else None

    def _skip_runs(
        self,
        schedule: Schedule,
        due_times: Iterable[datetime],
        reason: str,
        *,
        even_if_deferred: bool = False,
    ) -> None:
        """Cancel the runs with these due times, if they are still as they were stored."""
        batch_ids = map(schedule.batch_id, due_times)
        skip = partial(self._skip_run, reason, even_if_deferred=even_if_deferred)
        with self._hooks.running_pending_on_exit():
            list(act_on_each(skip, batch_ids, name="schedule"))

    def _skip_run(self, reason: str, batch_id: str, *, even_if_deferred: bool) -> None:
        def edit(batch: Batch, facts: Facts) -> Batch:
            def skip(task: Task) -> Task:
                is_deferred = task.status is TaskStatus.PENDING and task.deferred_since
                if downtime.can_be_skipped(task, facts.now) or (even_if_deferred and is_deferred):
                    return transitions.cancel(task, facts, reason=reason)
                return task

            return transitions.change_tasks(batch, facts, skip)

        try:
            with suppress(TaskNotFound):  # it has run, and has been pruned
                self._ledger.change(batch_id, edit)
        except DamagedObject as error:
            self._ledger.log_skipped(batch_id, error)

    def _store_missed_runs(self, new: Schedule, old: Schedule, now: datetime) -> Schedule:
        """Store the overdue runs that both the old and the new version of a schedule have.

        Return `new` with those runs removed from its list of runs to cancel.
        """
        missed = new.inherited(old, now)
        for due in missed:
            # Under the old version's id, since another planner may be storing the same run.
            self._store_scheduled_run(evolve(new, changed_at=old.changed_at), due, now)
        kept = set(map(old.batch_id, missed))
        return evolve(new, withdrawn=tuple(each for each in new.withdrawn if each not in kept))

    def _as_unplanned_version(self, new: Schedule, old: Schedule | None, now: datetime) -> Schedule:
        """Return `new` with no runs planned, and the planned runs of `old` listed to cancel."""
        # A run planned by an older version must not pass for a run of the new one.
        changed_at = max(now, old.changed_at + timedelta.resolution) if old else now
        withdrawn = (*old.withdrawn, *self._planned_batch_ids(old, now)) if old else ()
        return evolve(
            new, changed_at=changed_at, planned_until=now, withdrawn=withdrawn, unserved_since=None
        )

    def _withdraw_outdated(
        self, saved: SavedSchedule, now: datetime, until: datetime
    ) -> SavedSchedule:
        """Cancel the planned runs that no longer apply, and return the updated schedule.

        They belong to an older version of it, or were planned by a process whose clock was ahead.
        """
        if saved.schedule.is_misplanned(now, until):
            begun = self._as_unplanned_version(saved.schedule, saved.schedule, now)
            saved = self._records.write(begun, saved.etag) or saved
        return self.withdraw(saved)

    def _plan(self, saved: SavedSchedule, now: datetime, until: datetime) -> int:
        schedule = saved.schedule
        due = schedule.to_plan(now, until)
        if not due:
            if downtime.overrun(schedule, now) is not None:
                # It skips all missed runs. Unless that is recorded, each sweep looks at them again.
                self._records.write(evolve(schedule, planned_until=now), saved.etag)
            return 0
        stored = [self._store_scheduled_run(schedule, each, now) for each in due]
        # Stored first, recorded afterwards: a sweeper that dies in between loses nothing.
        if self._records.write(evolve(schedule, planned_until=due[-1]), saved.etag) is None:
            self._cancel_runs_if_schedule_changed(schedule)
        return sum(stored)

    def _cancel_runs_if_schedule_changed(self, schedule: Schedule) -> None:
        """Cancel the runs just planned, if the schedule has changed in the meantime."""
        saved = self._records.read(schedule.name)
        now = self._ledger.now()
        if saved is not None:
            current = saved.schedule
            if current.changed_at == schedule.changed_at:
                return
            if current.is_active:  # the change has kept or withdrawn the runs before it
                now = max(now, current.changed_at)
                until = max(schedule.planned_until, current.changed_at)
                schedule = evolve(schedule, planned_until=until)
        self._cancel_runs(schedule, self._planned_batch_ids(schedule, now))

    def _planned_batch_ids(self, schedule: Schedule, now: datetime) -> list[str]:
        """Return the batch ids of a schedule's future runs, and of those about to be planned.

        These may include missed runs. Runs are stored in order, so any that a planner has stored
        but not yet recorded come directly after the recorded ones.
        """
        until = now + PLAN_AHEAD
        is_misplanned = schedule.is_misplanned(now, until)
        if not is_misplanned:
            until = max(until, schedule.planned_until)

        def is_stored(due: datetime) -> bool:
            return bool(self._ledger.store.list(keys.batch_key(schedule.batch_id(due))))

        due_times = list(schedule.to_plan(now, now))
        if schedule.is_active:
            due_times += takewhile(lambda due: due <= until or is_stored(due), schedule.after(now))
        if is_misplanned:
            due_times += takewhile(is_stored, schedule.planned_last())
        return [schedule.batch_id(due) for due in due_times]

    def _store_scheduled_run(self, schedule: Schedule, due: datetime, read_at: datetime) -> bool:
        """Store one run, unless another planner has. Return whether it was new."""
        facts = self._ledger.facts(RUN_AUTHOR_PREFIX + schedule.name)
        if facts.now - read_at > MIN_PRUNE_AGE / 2:  # it may have been stored, run and pruned since
            raise _process_suspended_error(schedule)
        item = build.item(0, schedule.task_type, schedule.input, note=schedule.input_defaults)
        item = evolve(item, scheduled_for=due, open_options=schedule.open_options)
        terms = Terms(
            available_at=due,
            expires_at=schedule.deadline(due),
            **{name: getattr(schedule, name) for name in INHERITED_OPTIONS},
        )
        absent = evolve(_empty_batch(schedule, schedule.batch_id(due)), labels=item.labels)
        task = build.task(keys.task_id(absent.id, 0), item, terms, facts)
        new = index.with_tasks(absent, [task], facts.now, facts.tail)
        try:
            result = self._ledger.commit(Loaded(absent, None), new, facts)
        except DamagedObject as error:  # it exists, though it can't be read
            self._ledger.log_skipped(absent.id, error)
            return False
        if isinstance(result, Loaded):
            return True
        current = result.current
        if current is None or current.etag is None:
            raise _process_suspended_error(schedule)
        if any(facts.now - task.updated_at > MIN_PRUNE_AGE / 2 for task in current.batch.tasks):
            # This run is old. Once the schedule records it as planned, it could be pruned, and a
            # slow planner could store it again. Rewriting the batch keeps it for another day.
            self._ledger.commit(current, current.batch, facts)
        return False

    def withdraw(self, saved: SavedSchedule) -> SavedSchedule:
        """Cancel the planned runs of an older version of a schedule, unless that has been done."""
        schedule = saved.schedule
        if not schedule.withdrawn:
            return saved
        self._cancel_runs(schedule, schedule.withdrawn)
        return self._records.write(evolve(schedule, withdrawn=()), saved.etag) or saved

    def _cancel_runs(self, schedule: Schedule, runs: Sequence[str]) -> None:
        """Cancel runs of a schedule that have not started, by the ids of their batches."""
        with self._hooks.running_pending_on_exit():
            list(act_on_each(partial(self._cancel_run, schedule), runs, name="schedule"))

    def _cancel_run(self, schedule: Schedule, batch_id: str) -> None:
        def edit(batch: Batch, facts: Facts) -> Batch:
            if not batch.tasks:
                # Another planner may be about to store this run. Storing an empty batch under its
                # id makes that planner's write fail.
                return index.with_entry_moved(batch, facts.now, facts.tail)

            def cancel(task: Task) -> Task:
                if task.status is not TaskStatus.PENDING:
                    return task
                return transitions.cancel(task, facts, reason="its schedule has changed")

            # A copy is written even if the run has ended: see `_store_scheduled_run`.
            return evolve(transitions.change_tasks(batch, facts, cancel))

        try:
            self._ledger.change(batch_id, edit, absent=_empty_batch(schedule, batch_id))
        except DamagedObject as error:
            self._ledger.log_skipped(batch_id, error)


def _empty_batch(schedule: Schedule, batch_id: str) -> Batch:
    batch = index.new_batch(batch_id, schedule.task_type, schedule.priority)
    if has_types(schedule.input_defaults):
        return evolve(batch, requires=(*batch.requires, TYPED_TEXT))
    return batch


def _process_suspended_error(schedule: Schedule) -> StoreUnavailable:
    return StoreUnavailable(
        f"This process was suspended while it planned schedule {schedule.name!r}."
    )
