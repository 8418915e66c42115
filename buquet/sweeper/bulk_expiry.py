"""Expires the late tasks of several batches together, as one step of a catch-up."""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from buquet.client.queue import Queue
from buquet.core import dependencies, timing
from buquet.core.commit import Commit, Errors
from buquet.core.index import EntryState
from buquet.core.model import Batch, Task, TaskStatus
from buquet.core.transitions import Facts
from buquet.errors import BuquetError, StoreUnavailable
from buquet.ledger.group_reader import GroupRead
from buquet.ledger.reader import ListedEntry, Loaded
from buquet.store.abilities import abilities_of

_Change = tuple[Loaded, Batch, Facts, Errors]


class Step(NamedTuple):
    """The result of expiring some batches."""

    counts: Counter[str]
    """What was done, by the field names of `SweepReport`."""
    seconds: float


class BulkExpiry:
    """Tries each batch once, and skips any that has running tasks or can't be read or written.

    Raises:
        StoreError: if the workers' records can't be read. They tell why a task is late.
    """

    def __init__(self, queue: Queue, by: str | None, should_stop: Callable[[], bool]) -> None:
        self._ledger = queue.ledger
        self._by = by
        self._should_stop = should_stop
        self._paused = queue.ledger.control.last.paused
        self._declared_queues = queue.inspector.declared_queues() if self._paused else {}
        self._workers_read_at = queue.ledger.now()
        self._workers = tuple(queue.ledger.workers.all())
        self._has_lost_a_race = False

    def expire(self, entries: Sequence[ListedEntry]) -> Step:
        """Expire the late tasks of these entries, in one transaction if the store has them."""
        clock = self._ledger.store.clock
        begun_at = clock.monotonic()
        counts = Counter[str]()
        while entries and not self._should_stop():
            results = self._read_together(entries)
            self._expire_group(zip(entries, results, strict=False), counts)
            entries = entries[len(results) :]
        return Step(counts, clock.monotonic() - begun_at)

    def _read_together(self, entries: Sequence[ListedEntry]) -> Sequence[GroupRead]:
        if bulk_reads := abilities_of(self._ledger.store).bulk_reads:
            with suppress(BuquetError):  # single reads will show which batch is at fault
                return self._ledger.read_group(bulk_reads, [found.entry for found in entries])
        return [None] * len(entries)

    def _expire_group(
        self, group: Iterable[tuple[ListedEntry, GroupRead]], counts: Counter[str]
    ) -> None:
        changes = []
        for found, already_read in group:
            if self._should_stop():
                break
            try:
                if change := self._prepare(found, already_read, counts):
                    changes.append(change)
            except BuquetError as error:
                self._ledger.log_skipped(found.entry.batch_id, error)
                # In an outage, each further read would wait for its own timeout. A later sweep
                # visits the rest of the group.
                if isinstance(error, StoreUnavailable):
                    break
        if changes:
            self._commit(changes, counts)

    def _prepare(
        self, found: ListedEntry, already_read: GroupRead, counts: Counter[str]
    ) -> _Change | None:
        ledger = self._ledger
        counts["visited"] += 1
        loaded = already_read or ledger.read_entry(*found, optimistic=not self._has_lost_a_race)
        if not isinstance(loaded, Loaded):
            counts["tidied"] += loaded is EntryState.STALE
            return None
        # After an outage, only a sweep or a heartbeat can tell whether a lapsed lease is lost.
        if any(task.status is TaskStatus.RUNNING for task in loaded.batch.unfinished):
            return None
        facts = ledger.facts(self._by)
        checked = ledger.dependencies.check(loaded.batch, facts)
        settled = ledger.settle(checked, facts, why_late=self._why_late)
        return None if settled is loaded.batch else (loaded, settled, facts, {})

    def _commit(self, changes: Sequence[_Change], counts: Counter[str]) -> None:
        ledger = self._ledger
        commits = []
        for (old, new, facts, _), result in zip(changes, ledger.commit_many(changes), strict=True):
            if isinstance(result, Loaded):
                commits.append(Commit.of(old.batch, new, facts.now))
                ledger.wake(dependencies.batches_to_wake(old.batch, new), cascade=commits)
            elif isinstance(result, BuquetError):
                ledger.log_skipped(new.id, result)
            else:
                self._has_lost_a_race = True
        counts.update(revision.event for commit in commits for _, revision in commit.revisions)

    def _why_late(self, task: Task) -> str:
        workers = list(timing.workers_alive_for(task, self._workers, self._workers_read_at))
        return timing.why_late(task, self._paused, workers, self._declared_queues)
