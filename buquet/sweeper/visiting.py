"""Visits a batch: reads it, settles it, and commits the change."""

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from attrs import define, evolve

from buquet.core import index, timing
from buquet.core.commit import Commit
from buquet.core.index import EntryState
from buquet.core.keys import Entry
from buquet.core.model import Batch, Task, TaskStatus
from buquet.errors import DamagedObject, StoreError
from buquet.ledger.dependencies import BatchById
from buquet.ledger.reader import ListedEntry, Loaded
from buquet.sweeper.choosing import Memory
from buquet.sweeper.state import SweepState


class Visit(NamedTuple):
    """The result of visiting a listed batch."""

    counts: Counter[str]
    """What was done, by the field names of `SweepReport`."""
    remaining: Entry | None = None
    """An entry for the batch's unfinished tasks, if it has any."""
    pending: int | None = None
    """How many of these tasks are pending, if that is known."""


@define(eq=False)
class Visitor:
    """Makes the visits of one sweep, from any thread."""

    _state: SweepState
    _memory: Memory
    _idle_visits: dict[str, Visit] | None
    """In a full sweep that may be repeated, the visits that found no running task, by entry key.
    Without them, it would read the whole backlog again after its `LeaseWait`."""
    _has_lost_a_race: bool = False

    def visit_by_id(self, batch_id: str) -> Counter[str]:
        """Settle a batch that a dead worker's record names, and return counts for the report."""
        return self._read_and_settle(batch_id, lambda: self._state.ledger.load(batch_id))[1]

    def visit(self, found: ListedEntry) -> Visit:
        """Settle a listed batch, unless an earlier visit still holds."""
        if self._idle_visits is None:
            return self._visit_entry(found)
        if earlier_visit := self._idle_visits.get(found.entry.key):
            return earlier_visit
        visit = self._visit_entry(found)
        entry = visit.remaining or found.entry
        if visit.pending is None or visit.pending == entry.count or entry.is_waiting:
            self._idle_visits[found.entry.key] = visit._replace(counts=Counter())
        return visit

    def _visit_entry(self, found: ListedEntry) -> Visit:
        batch, counts = self._read_and_settle(found.entry.batch_id, lambda: self._read(found))
        if counts["tidied"]:
            return Visit(counts)
        if batch is None:
            return Visit(counts, found.entry)
        entry = index.entry_of(batch)
        if entry.key != found.entry.key and entry.due <= self._state.ledger.now().timestamp():
            entry = evolve(found.entry, labels=entry.labels)  # it was due when the sweep began
        if not batch.unfinished:
            return Visit(counts)
        pending = sum(task.status is TaskStatus.PENDING for task in batch.active)
        return Visit(counts, evolve(entry, count=len(batch.unfinished)), pending)

    def _read(self, found: ListedEntry) -> Loaded | EntryState:
        # A late batch can be read from its first entry alone, which saves a request. If that
        # copy is outdated, the commit that expires its tasks loses its race.
        is_late = found.entry.has_expired_at(self._state.ledger.now())
        optimistic = is_late and not self._has_lost_a_race
        return self._state.ledger.read_entry(found.entry, found.modified, optimistic=optimistic)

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
            self._state.ledger.log_skipped(batch_id, error)
            return None, Counter(visited=1, errors=1)
        return batch, Counter(events) + Counter(visited=1, tidied=int(found is EntryState.STALE))

    def _settle(self, current: Loaded) -> tuple[Batch, list[str]]:
        """Expire late tasks, recover lost ones, release ready dependents, and commit.

        Return the batch, and the names of the history events that this added.
        """
        ledger = self._state.ledger
        for _ in ledger.tries(10):
            facts = ledger.facts()
            awaited: BatchById = {}
            checked = ledger.dependencies.check(current.batch, facts, read=awaited)
            settled = ledger.settle(checked, facts, why_late=self._why_late)
            self._memory.note_next_visit(settled, facts.now)
            if settled is current.batch:
                self._memory.blocked.remember(settled, awaited.values(), facts.now)
                break
            key = index.ready_key(settled)
            if key and key != index.ready_key(current.batch):
                self._state.written_keys.add(key)
            commits = [Commit.of(current.batch, settled, facts.now)]
            result = ledger.commit(current, settled, facts, cascade=commits)
            if isinstance(result, Loaded):
                return settled, [each.event for commit in commits for _, each in commit.revisions]
            self._has_lost_a_race = True
            if result.current is None:
                break
            current = result.current
        return current.batch, []

    def _why_late(self, task: Task) -> str:
        paused = self._state.ledger.control.last.paused
        declared = self._state.queue.inspector.declared_queues() if paused else {}
        workers = timing.workers_alive_for(task, self._state.read_workers(), self._state.began_at)
        return timing.why_late(task, paused, list(workers), declared)
