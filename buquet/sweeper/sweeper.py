"""`Sweeper`: expires late tasks, and recovers the tasks of dead workers."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from datetime import datetime, timedelta
from functools import partial
from itertools import chain, takewhile
from typing import TypeVar

from attrs import define, evolve, field, fields

from buquet.client.planner import PLAN_AHEAD
from buquet.client.prune import Pruner
from buquet.client.queue import Queue
from buquet.clock import EPOCH, Event
from buquet.concurrency.fan_out import act_on_each
from buquet.core import index, keys, timing
from buquet.core.backlog import Backlog, backlog_of
from buquet.core.commit import Commit
from buquet.core.dependencies import DEPENDENCY_RECHECK_INTERVAL
from buquet.core.index import EntryState
from buquet.core.keys import Entry
from buquet.core.model import Batch, Task, TaskStatus
from buquet.core.records import WorkerRecord, pauses_that_apply
from buquet.core.times import Duration, seconds
from buquet.errors import BuquetError, DamagedObject, StoreError
from buquet.events import lazy_metrics
from buquet.events.hooks import MAX_TASKS_AWAITING_HOOKS
from buquet.ledger.dependencies import BatchById
from buquet.ledger.ledger import Ledger
from buquet.ledger.lock import Lock
from buquet.ledger.reader import ListedEntry, Loaded
from buquet.pickles import public
from buquet.store import Listed, walk
from buquet.store.base import SqlStore
from buquet.store.check import PREFIX as CHECK_PREFIX
from buquet.store.patience import without_retries
from buquet.sweeper.blocked import BlockedBatches
from buquet.sweeper.catch_up import CatchUp
from buquet.sweeper.due import DueEntries
from buquet.sweeper.repair import repair_index
from buquet.sweeper.triage import Triage

logger = logging.getLogger("buquet.sweeper")  # users filter their logs by this name

OLDEST_BATCHES_READ_PER_SWEEP = 1000
"""How many of the oldest due batches a sweep reads even if their entries show no passed
deadline."""

DEAD_WORKER_RETENTION = timedelta(hours=1)
"""How long the record of a dead worker is kept after its lease has expired."""

DEFAULT_INTERVAL = timedelta(seconds=60)

_T = TypeVar("_T")
_R = TypeVar("_R")
_Group = tuple[str, str, str, bool]
"""The stored and declared type of some tasks, their name, and whether their entry has a limit."""
Visit = tuple[tuple[Entry, int | None] | None, Counter[str]]
OnProgress = Callable[[int, int | None], None]
"""Takes the number of newly expired tasks, and the sweep's expected total if that is known."""


@public
@define(kw_only=True)
class SweepReport:
    """The actions and findings of a sweep."""

    visited: int = 0
    """How many batches were read."""
    expired: int = 0
    """How many tasks were marked expired."""
    recovered: int = 0
    """How many tasks of dead workers were made pending again."""
    failed: int = 0
    """How many tasks of dead workers failed because they had no attempts left."""
    cancelled: int = 0
    """How many tasks were cancelled. This counts dead workers' tasks that had been asked to stop,
    and the dependents of tasks that the sweep gave a final status."""
    tidied: int = 0
    """The number of stale entries and records that were deleted, plus missing entries that were
    restored."""
    errors: int = 0
    """How many batches could not be read or written. The log has the details."""
    planned: int = 0
    """How many tasks were created for schedules."""
    pruned: int = 0
    """How many tasks were deleted because of `prune_after`."""
    backlog: dict[str, Backlog] = field(factory=dict)
    """The tasks that are due, by type. `late` counts the overdue tasks that the sweep left to
    another process or to the next sweep."""

    def add(self, done: Mapping[str, int]) -> None:
        """Add the counts of one batch, given by the names of this report's fields."""
        for name in done.keys() & _COUNT_FIELDS:
            setattr(self, name, getattr(self, name) + done[name])


_COUNT_FIELDS = {each.name for each in fields(SweepReport)} - {"backlog", "planned"}


def count_late(report: SweepReport) -> int:
    """Return how many overdue tasks a sweep has left to a catch-up."""
    return sum(backlog.late for backlog in report.backlog.values())


class Sweeper:
    """Runs a queue's regular maintenance, called a sweep, without a worker.

    You can run sweeps at the same time as other sweeps and workers. Each change takes effect once.

    Args:
        queue: the queue to sweep.
        threads: how many batches are visited at a time.
        prune_after: how long to keep finished tasks before deleting them. None keeps them
            indefinitely.

    Raises:
        InvalidOptions: if `prune_after` is less than a day.
    """

    def __init__(
        self, queue: Queue, *, threads: int = 8, prune_after: Duration | None = None
    ) -> None:
        self._ledger: Ledger = queue.ledger
        self._schedules = queue.schedules
        self._hooks = queue.hooks
        self._has_expiry_hooks = queue.reporter.has_expiry_hooks
        self._should_stop: Callable[[], bool] = lambda: False
        self._declared_queues = queue.inspector.declared_queues
        self._intake = queue.intake
        self._threads = threads
        self._next_visits: dict[str, tuple[datetime, int]] = {}
        """For each batch already read, by its entry's key: when it next needs a visit, and how many
        of the entry's tasks are not pending."""
        self._recovered: dict[str, datetime] = {}
        """The dead workers whose batches have been visited, by id, with the end of their lease."""
        self._blocked = BlockedBatches(queue.ledger, self._is_unserved, threads)
        self._due_entries = DueEntries(queue.ledger)
        self._catch_up = CatchUp(queue, threads=threads)
        self._on_progress: OnProgress = lambda _count, _total: None
        self._interval = DEFAULT_INTERVAL
        self._pruner = Pruner(queue.ledger, prune_after) if prune_after else None
        self._sweep_began_at = self._plan_again_at = EPOCH
        self._regular_ahead: timedelta | None = None
        self._has_lost_a_race = False
        self._written_keys: set[str] = set()
        """The keys of the entries that the visits of this sweep have written."""
        self._worker_listing: list[Listed] = []
        self._workers: Collection[WorkerRecord] | None = None

    def sweep_once(
        self, *, full: bool = False, ahead: Duration = PLAN_AHEAD, stop: Event | None = None
    ) -> SweepReport:
        """Expire overdue tasks, recover lost tasks, delete stale entries, and plan schedules.

        If hundreds of tasks are overdue and another process is already expiring them, the sweep
        leaves them to that process, unless you pass `full`.

        If you have set `prune_after`, the sweep also checks a few thousand objects for tasks to
        delete, or all objects if you pass `full`.

        Args:
            full: read every batch, restore missing entries, and have workers list them all.
            ahead: how far ahead to plan schedules. This should reach beyond the next sweep.
            stop: an event that interrupts the sweep. Once it is set, no more tasks get a final
                status, but hooks still run for the tasks that already did.

        Raises:
            StoreError: if the index can't be read. A batch that can't be read is only counted.
        """
        self._should_stop = stop.is_set if stop else lambda: False
        report = self._plan_and_sweep(seconds(ahead, what="ahead"), full=full)
        if self._pruner is not None:
            try:
                report.pruned = (self._pruner.prune() if full else self._pruner.prune_some()).tasks
            except StoreError as error:
                logger.warning("Could not prune; the next sweep will retry: %s", error)
                report.errors += 1
        return report

    def _plan_and_sweep(self, ahead: timedelta, *, full: bool = False) -> SweepReport:
        report = SweepReport()
        with self._hooks.running_pending_on_exit():
            self._plan(report, ahead)
            self._sweep(report, ahead, full=full)
            if count_late(report) and not self._should_stop():
                self._expire_backlog(report, ahead)
            self._ledger.recheck_unclear_commits()
        if isinstance(self._ledger.store, SqlStore):
            self._ledger.store.add_time_index()
        return report

    def _expire_backlog(self, report: SweepReport, ahead: timedelta, /) -> None:
        """Catch up on the overdue backlog, unless another process is doing so."""
        if not self._catch_up.take_turn():
            return
        clock = self._ledger.store.clock
        pause = min(self._interval, DEFAULT_INTERVAL).total_seconds()
        swept_at = clock.monotonic()
        total = report.expired + count_late(report)
        with closing(self._catch_up.steps(self._sweep_began_at, self._should_stop)) as steps:
            for step in steps:
                report.add(step.counts)
                self._on_progress(step.counts["expired"], max(total, report.expired))
                self._hooks.catch_up()
                # A systemd timer, for example, starts no other sweep while this one runs.
                if clock.monotonic() - swept_at >= pause:
                    self._sweep_again(report, ahead)
                    swept_at = clock.monotonic()
        self._sweep_again(report, ahead)  # for the batches that the catch-up has skipped

    def _sweep_again(self, report: SweepReport, ahead: timedelta) -> None:
        if not self._should_stop():
            report.backlog = {}
            report.errors = 0  # the same batches are tried again
            self._plan(report, ahead)
            self._sweep(report, ahead, full=False)

    def _plan(self, report: SweepReport, ahead: timedelta) -> None:
        report.planned += self._schedules.plan(ahead, regularly=ahead == self._regular_ahead)
        self._plan_again_at = self._ledger.now() + ahead / 3

    def _sweep(self, report: SweepReport, ahead: timedelta, *, full: bool) -> None:
        now = self._sweep_began_at = self._ledger.now()
        self._has_lost_a_race = False
        self._workers = None
        self._worker_listing = list(walk(self._ledger.store, keys.WORKERS))
        silent = self._ledger.workers.all(silent_at=now, listing=self._worker_listing)
        lapsed = [each for each in silent if each.is_lapsed_at(now)]
        self._recover_from_dead_workers(lapsed, report)
        try:
            self._blocked.forget_changed(now)
        except StoreError as error:
            logger.warning("Could not list what has changed; reading each batch instead: %s", error)
        ready = self._visit_due(report, ahead, full=full)
        if self._should_stop():  # the counts of the backlog are incomplete
            return
        if full:
            self._repair(report)
        self._forget_long_dead_workers(lapsed, now, report)
        self._next_visits = {
            key: (visit_at, not_pending)
            for key, (visit_at, not_pending) in self._next_visits.items()
            if visit_at > now
        }
        if metrics := lazy_metrics.load():
            metrics.observe_sweep(report.backlog, self._count_startable(ready), lapsed, now)

    def _forget_long_dead_workers(
        self, lapsed: list[WorkerRecord], now: datetime, report: SweepReport
    ) -> None:
        for record in lapsed:
            # This worker wrote no journal records, and only its worker record tells task lists so.
            # Move the journal's start before that record is deleted.
            if self._ledger.journal and not record.keeps_journal:
                self._ledger.journal.move_start(record.lease_expires_at)
            is_old = now - record.lease_expires_at > DEAD_WORKER_RETENTION
            if is_old and not self._has_kept_its_tasks(record):
                self._ledger.workers.forget(record.id)
                report.tidied += 1

    def _count_startable(self, ready: Counter[_Group]) -> Counter[str]:
        """Return by type how many of the ready tasks more workers could start.

        Those under shared limits count as one: they need a free thread, but more may not help.
        """
        paused = self._ledger.control.last.paused
        declared = self._declared_queues() if paused else {}
        free = Counter[str]()
        limited = set()
        for (task_type, declared_type, name, has_limit), number in ready.items():
            if number and not pauses_that_apply(paused, task_type, name, declared):
                # The entry shows no limit if its producer didn't know the handler.
                handler = self._intake.handlers.get(declared_type)
                if has_limit or (handler and handler.limit):
                    limited.add(declared_type)
                else:
                    free[declared_type] += number
        return free + Counter(limited)

    def _visit_due(self, report: SweepReport, ahead: timedelta, *, full: bool) -> Counter[_Group]:
        """Visit the due batches that need it, and return the numbers of ready tasks."""
        now = self._sweep_began_at
        self._written_keys = set()
        ready = Counter[_Group]()

        def count(entry: Entry, pending: int | None) -> None:
            if pending is None:
                _, not_pending = self._next_visits.get(entry.key, (now, 0))
            else:
                not_pending = entry.count - pending
            backlog = backlog_of(report.backlog, entry.declared_type)
            before = backlog.ready
            backlog.count(entry, now, not_pending=not_pending)
            group = entry.task_type, entry.declared_type, entry.name, bool(entry.limit)
            ready[group] += backlog.ready - before

        chosen = self._all_entries() if full else self._choose_visits(report, count)
        for left, done in self._visit_in_rounds(chosen):
            report.add(done)
            self._on_progress(done["expired"], None)
            if left:
                count(*left)
            if self._ledger.now() >= self._plan_again_at:  # a sweep with much to expire takes long
                self._plan(report, ahead)
        return ready

    def _choose_visits(
        self, report: SweepReport, count: Callable[[Entry, int | None], None]
    ) -> Iterator[ListedEntry]:
        """Yield the due entries that are worth a visit, and `count` the others."""
        now = self._sweep_began_at
        triage = Triage(now, partial(self._count_as_late, report))
        place = 0
        for found in self._until_stopped(self._due_entries.walk(now)):
            entry = found.entry
            if entry.key in self._written_keys:  # counted under its old key
                continue
            if not (entry.is_waiting or self._is_left_to_workers(entry)):
                place += 1
            pending = self._blocked.count_pending(entry, now)
            # An overdue backlog must not use up the reads that find dead workers' tasks.
            read_count = place - triage.left_count
            if pending is not None or not self._is_worth_a_visit(found, read_count, now):
                count(entry, pending)
            elif not self._hold_back(found, triage):
                yield found
        report.errors += self._due_entries.has_gap
        yield from triage.finish()

    def _hold_back(self, found: ListedEntry, triage: Triage) -> bool:
        """Hand an entry to `triage`, which decides later whether and when to visit it.

        Return False if the entry can be visited immediately instead.
        """
        entry = found.entry
        has_survived = entry.has_expired_at(self._catch_up.done_until)
        if self._catch_up.is_working_on(entry):
            triage.leave(entry)
        elif entry.has_expired_at(self._sweep_began_at) and not has_survived:
            triage.add_late(found)
        elif triage.has_late:
            triage.add_other(found)
        else:
            return False
        return True

    def _count_as_late(self, report: SweepReport, entry: Entry) -> None:
        backlog_of(report.backlog, entry.declared_type).late += entry.count

    def _all_entries(self) -> Iterator[ListedEntry]:
        """Yield every entry of the index, except those that this sweep has written."""
        return (each for each in self._ledger.entries() if each.entry.key not in self._written_keys)

    def _visit_in_rounds(self, chosen: Iterator[ListedEntry]) -> Iterator[Visit]:
        """Visit batches, and let hooks catch up whenever a few dozen tasks may have expired.

        Otherwise the visiting threads would run far ahead of slow hooks, and a stop would lose
        their calls.
        """

        def one_round(first: ListedEntry) -> Iterator[ListedEntry]:
            late = 0
            for found in chain([first], chosen):
                yield found
                entry = found.entry
                is_late = entry.has_expired_at(self._ledger.now())
                if is_late and self._has_expiry_hooks(entry.task_type):
                    late += entry.count
                if late >= MAX_TASKS_AWAITING_HOOKS:
                    return

        for first in self._until_stopped(chosen):
            yield from self._visit_each(self._visit, one_round(first))

    def _until_stopped(self, items: Iterable[_T]) -> Iterator[_T]:
        return takewhile(lambda _: not self._should_stop(), items)

    def run(self, stop: Event, *, interval: Duration = DEFAULT_INTERVAL) -> None:
        """Sweep once per `interval`, taking turns with other sweepers.

        When you set the event `stop`, the sweeper gives no more tasks a final status, calls the
        remaining hooks, and returns.
        """
        self._should_stop = stop.is_set
        interval = self._interval = seconds(interval, what="interval")
        lock = Lock(self._ledger, "sweep")
        # If this process dies, another sweeper takes over after two intervals. Planning three
        # intervals ahead covers that gap.
        ahead = self._regular_ahead = max(3 * interval, PLAN_AHEAD)
        if ahead > PLAN_AHEAD:  # the runs planned so far may run out before the first sweep
            try:
                self._plan(SweepReport(), ahead)
            except BuquetError as error:
                logger.warning("Could not plan schedules; the first sweep will retry: %s", error)
        while not stop.wait(interval.total_seconds()):
            try:
                if lock.try_acquire(interval * 1.9):
                    self._plan_and_sweep(ahead)
                elif metrics := lazy_metrics.load():
                    metrics.reset_sweep_gauges()
                if self._pruner is not None and not stop.is_set():
                    self._pruner.prune_in_turn(self._schedules.plan, stop.is_set)
            except BuquetError as error:
                logger.warning("A sweep failed; the next one will retry: %s", error)
                if metrics := lazy_metrics.load():
                    metrics.count_store_error("sweep")
        with suppress(BuquetError):  # it lapses by itself
            without_retries(lock.release)

    # --- what to visit

    def _is_worth_a_visit(self, found: ListedEntry, place: int, now: datetime) -> bool:
        entry = found.entry
        due, _ = self._next_visits.get(entry.key, (now, 0))
        if due > now:
            return False
        if entry.has_expired_at(now):
            self._read_workers()  # now, or each visiting thread would read them
            return True
        if entry.is_waiting:
            return now - found.modified >= DEPENDENCY_RECHECK_INTERVAL
        is_due = place <= OLDEST_BATCHES_READ_PER_SWEEP and entry.due <= now.timestamp()
        return is_due and not self._is_left_to_workers(entry)

    # --- visits

    def _recover_from_dead_workers(self, lapsed: list[WorkerRecord], report: SweepReport) -> None:
        """Settle the batches in which dead workers had running tasks.

        A scan of the due entries would miss some: a parked batch's entry lies in the future.
        """
        dead = [each for each in lapsed if self._recovered.get(each.id) != each.lease_expires_at]
        if dead:  # they may have claimed or ended tasks since their last heartbeat
            self._blocked.forget()
        lost = {keys.batch_id_of_task(task_id) for record in dead for task_id in record.running}
        for done in self._visit_each(self._settle_dead_workers_batch, sorted(lost)):
            report.add(done)
        if not (report.errors or self._should_stop()):
            self._recovered = {
                record.id: record.lease_expires_at
                for record in lapsed
                if not self._has_kept_its_tasks(record)
            }

    def _has_kept_its_tasks(self, record: WorkerRecord) -> bool:
        """Return whether a lapsed lease was extended, so that a later sweep must check it again."""
        return self._ledger.workers.has_cached_lease(record.id, self._sweep_began_at)

    def _visit_each(self, visit: Callable[[_T], _R], chosen: Iterable[_T]) -> Iterator[_R]:
        """Call `visit` on each element in parallel, and yield the results.

        Hooks run after each result rather than at the end, so that a crash loses few hook calls.
        """
        visits = act_on_each(
            visit, self._until_stopped(chosen), threads=self._threads, name="sweep"
        )
        with closing(visits):
            for result in visits:
                yield result
                self._hooks.catch_up()

    def _visit(self, found: ListedEntry) -> Visit:
        """Settle a listed batch. Return its remaining tasks, and counts for the report.

        The remaining tasks are an entry and its number of pending tasks, or None if all have ended.
        """

        def read() -> Loaded | EntryState:
            # A late batch can be read from its first entry alone, which saves a request. If that
            # copy is outdated, the commit that expires its tasks loses its race.
            is_late = found.entry.has_expired_at(self._ledger.now())
            optimistic = is_late and not self._has_lost_a_race
            return self._ledger.read_entry(found.entry, found.modified, optimistic=optimistic)

        batch, done = self._read_and_settle(found.entry.batch_id, read)
        if done["tidied"]:
            return None, done
        if batch is None:
            return (found.entry, None), done
        entry = index.entry_of(batch)
        if entry.key != found.entry.key and entry.due <= self._ledger.now().timestamp():
            entry = evolve(found.entry, labels=entry.labels)  # it was due when the sweep began
        if not batch.unfinished:
            return None, done
        pending = sum(task.status is TaskStatus.PENDING for task in batch.active)
        left = evolve(entry, count=len(batch.unfinished)), pending
        return left, done

    def _settle_dead_workers_batch(self, batch_id: str) -> Counter[str]:
        return self._read_and_settle(batch_id, lambda: self._ledger.load(batch_id))[1]

    def _read_and_settle(
        self, batch_id: str, read: Callable[[], Loaded | EntryState | None]
    ) -> tuple[Batch | None, Counter[str]]:
        """Read a batch and settle it. Return it, and counts by the field names of `SweepReport`.

        A batch that can't be read or written is logged and counted.
        """
        try:
            found = read()
            batch, events = self._settle(found) if isinstance(found, Loaded) else (None, [])
        except (StoreError, DamagedObject) as error:
            self._ledger.log_skipped(batch_id, error)
            return None, Counter(visited=1, errors=1)
        return batch, Counter(events) + Counter(visited=1, tidied=int(found is EntryState.STALE))

    def _settle(self, current: Loaded) -> tuple[Batch, list[str]]:
        """Expire late tasks, recover lost ones, release ready dependents, and commit.

        Return the batch, and the names of the history events that this added.
        """
        for _ in self._ledger.tries(10):
            facts = self._ledger.facts()
            awaited: BatchById = {}
            checked = self._ledger.dependencies.check(current.batch, facts, read=awaited)
            settled = self._ledger.settle(checked, facts, why_late=self._why_late)
            self._note_next_visit(settled, facts.now)
            if settled is current.batch:
                self._blocked.remember(settled, awaited.values(), facts.now)
                break
            key = index.ready_key(settled)
            if key and key != index.ready_key(current.batch):
                self._written_keys.add(key)
            commits = [Commit.of(current.batch, settled, facts.now)]
            result = self._ledger.commit(current, settled, facts, cascade=commits)
            if isinstance(result, Loaded):
                return settled, [each.event for commit in commits for _, each in commit.revisions]
            self._has_lost_a_race = True
            if result.current is None:
                break
            current = result.current
        return current.batch, []

    def _why_late(self, task: Task) -> str:
        paused = self._ledger.control.last.paused
        declared = self._declared_queues() if paused else {}
        workers = list(timing.workers_alive_for(task, self._read_workers(), self._sweep_began_at))
        return timing.why_late(task, paused, workers, declared)

    def _is_left_to_workers(self, entry: Entry) -> bool:
        """Return whether the sweep can leave a batch to the workers that serve it.

        That is so if it has a shared limit: it may just be waiting for its turn.
        """
        return bool(entry.limit) and not self._is_unserved(entry)

    def _is_unserved(self, entry: Entry) -> bool:
        """Return whether the tasks of an entry are paused, or no live worker has their type."""
        paused = self._ledger.control.last.paused
        if pauses_that_apply(paused, entry.task_type, entry.name, {}):  # without reading workers
            return True
        workers = self._read_workers()
        now = self._sweep_began_at
        if timing.is_paused(entry.task_type, entry.name, paused, workers, now):
            return True
        serving = (worker for worker in workers if entry.task_type in worker.task_types)
        return all(worker.is_lapsed_at(now) for worker in serving)

    def _read_workers(self) -> Collection[WorkerRecord]:
        """Return the records of all workers, which are read at most once per sweep."""
        if self._workers is None:
            self._workers = tuple(self._ledger.workers.all(listing=self._worker_listing))
        return self._workers

    def _note_next_visit(self, batch: Batch, now: datetime) -> None:
        """Remember when a batch next needs to be settled, so that sweeps skip it until then."""
        # Due tasks may be claimed at any moment by a worker that then dies, so always read them.
        due = index.next_attention_time(batch, self._ledger.workers.leases(batch, now))
        if batch.waiting:
            recheck_at = now + DEPENDENCY_RECHECK_INTERVAL
            due = min(due, recheck_at) if due else recheck_at
        key = index.ready_key(batch)
        if key is not None and due is not None:
            # Running tasks may be pending again by their deadline, without a move of the entry.
            deadlines = [task.expires_at for task in batch.unfinished if task.expires_at]
            pending = sum(task.status is TaskStatus.PENDING for task in batch.active)
            visit_at = min([due, *(deadline for deadline in deadlines if deadline > now)])
            not_pending = max(batch.count - pending, 0)
            self._next_visits[key] = visit_at, not_pending

    # --- full sweeps

    def _repair(self, report: SweepReport) -> None:
        report.add(repair_index(self._ledger))
        self._delete_old_store_test_objects(self._sweep_began_at, report)
        if report.visited:
            self._ledger.control.request_rescan()

    def _delete_old_store_test_objects(self, now: datetime, report: SweepReport) -> None:
        """Delete the test objects of workers that died while testing the store at startup."""
        old = [
            listed.key
            for listed in walk(self._ledger.store, CHECK_PREFIX)
            if now - listed.modified > DEAD_WORKER_RETENTION
        ]
        if old:
            self._ledger.store.delete(old)
            report.tidied += len(old)
