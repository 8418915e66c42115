"""Reads batches before their turn, so that the write of some results can claim their replacements.

`ClaimBounds` allows only a few claims of tasks with near deadlines. Without read-ahead, each few
would take three round trips in a row: the read, the claim and the results.

A batch that was read ahead isn't claimed, and stays in the ready queue. Its copy therefore changes
neither the order nor the cost of a kill. If the copy is outdated, its claim loses a race.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from attrs import define, field

from buquet.core.model import Task
from buquet.ledger.reader import Loaded
from buquet.worker.jobs import Claim
from buquet.worker.messages import REREAD_PAUSE_SECONDS, Candidate
from buquet.worker.scheduler.backlog.ready_queue import ReadyQueue
from buquet.worker.scheduler.choosing.groups import Groups
from buquet.worker.scheduler.choosing.order import Order
from buquet.worker.scheduler.estimates import Estimates
from buquet.worker.scheduler.in_flight import InFlight
from buquet.worker.scheduler.limits.rules import Rules
from buquet.worker.scheduler.load import Load
from buquet.worker.scheduler.remote.claim_bounds import ClaimBounds
from buquet.worker.scheduler.remote.risky_reads import RiskyReads

MAX_COPIES_PER_THREAD = 16
"""That lasts for eight round trips, so the next read has ended before the copies run out."""


class _Copy(NamedTuple):
    candidate: Candidate
    expires_at: float
    loaded: Loaded | None = None
    """None during the read, or if it has failed."""


@define(eq=False)
class ReadAhead:
    """Copies of the one-task batches that probably come next, by the keys of their entries."""

    _load: Load
    _in_flight: InFlight
    _order: Order
    _queue: ReadyQueue
    _rules: Rules
    _estimates: Estimates
    _groups: Groups
    _risky_reads: RiskyReads
    _bounds: ClaimBounds
    _copies: dict[str, _Copy] = field(factory=dict, init=False)
    _uses_until_read: int = field(default=0, init=False)
    _is_reading: bool = field(default=False, init=False)

    def begin(self, claimed: Iterable[Task]) -> list[Candidate]:
        """Return the batches to read after a claim that has reached the bound, and before `end`.

        There are none unless the copies are running low.
        """
        # The claimed tasks couldn't be prefetched, so the next tasks probably can't either.
        if all(map(self._rules.needs_free_thread, claimed)):
            return []
        first = self._order.first()
        if self._is_reading or first is None or not self._is_worth_a_copy(first):
            return []
        if self._uses_until_read > 0 and self._copy_of(first):  # enough copies are left
            return []
        # Keep the copies of the upcoming batches, read those that have none, and drop the rest.
        most = MAX_COPIES_PER_THREAD * self._load.threads
        count = min(self._estimates.prefetch_count(first.kind), most)
        upcoming = {each.entry.key: each for each in (first, *self._queue.upcoming(count))}
        expires_at = self._load.monotonic + REREAD_PAUSE_SECONDS
        unread = []
        copies = {}
        for key, batch in upcoming.items():
            if copy := self._copy_of(batch):
                copies[key] = copy
            elif self._is_worth_a_copy(batch):
                copies[key] = _Copy(batch, expires_at)
                unread.append(batch)
        self._copies = copies
        self._uses_until_read = count // 2
        self._is_reading = bool(unread)
        return unread

    def end(self, loaded_by_key: Mapping[str, Loaded]) -> None:
        """Keep the batches that the read has returned."""
        self._is_reading = False
        for key, loaded in loaded_by_key.items():
            self._copies[key] = self._copies[key]._replace(loaded=loaded)

    def has_replacement(self) -> bool:
        """Return whether the write of some results could claim the next batch."""
        first = self._order.first()
        return bool(first and self._may_use_copies() and self.usable_copy(first))

    def room_for_replacements(self, ending: Collection[Claim]) -> int:
        """Return how many batches a write may claim from copies, if it ends other claims."""
        if self._bounds.is_exceeded or not self._may_use_copies():
            return 0
        room = int(self._bounds.room(deadline=0, task_count=1, ending=ending))
        # Batches that are being read may need any room that was free already.
        return max(min(room, len(ending)), room - len(self._in_flight.batches_being_read))

    def take_copies(self, batches: Sequence[Candidate]) -> dict[str, Loaded]:
        """Return a group's copies by key, or none at all if any of its batches needs a read."""
        if not self._may_use_copies():
            return {}
        copies = {each.entry.key: copy for each in batches if (copy := self.usable_copy(each))}
        if len(copies) < len(batches):
            return {}
        self._uses_until_read -= len(copies)
        return copies

    def _may_use_copies(self) -> bool:
        """Return whether there are copies, and no slower batch is being read."""
        # Claims from copies would take the threads that a slower batch needs after its read.
        being_read = self._in_flight.batches_being_read.values()
        return bool(self._copies) and all(map(self._is_worth_a_copy, being_read))

    def _is_worth_a_copy(self, batch: Candidate) -> bool:
        """Return whether a batch is a quick single task that could be claimed in a group."""
        # The task will wait for a thread, at worst behind all other claims within the bound.
        is_short = self._estimates.prefetch_count(batch.kind) >= self._bounds.max_urgent
        if not is_short or batch.limit or not self._order.allows_prefetch(batch):
            return False
        # Copies are claimed as a group. A copy is wasted if its task expires or a peer claims it.
        return self._groups.admits(batch) and not self._risky_reads.would_waste_copy(batch)

    def _copy_of(self, batch: Candidate) -> _Copy | None:
        """Return a batch's copy, even if its read is unfinished; None if it is too old to use."""
        copy = self._copies.get(batch.entry.key)
        # Any other read or write of the batch gives it a new candidate.
        is_current = copy and copy.candidate is batch and self._load.monotonic < copy.expires_at
        return copy if is_current else None

    def usable_copy(self, batch: Candidate) -> Loaded | None:
        """Return the contents of a batch's copy, if its task may be claimed from that now."""
        copy = self._copy_of(batch)
        if not (copy and copy.loaded and self._is_worth_a_copy(batch)):
            return None
        if self._order.is_reading_higher_priority(batch.entry.priority):
            return None
        # Without the read's round trip, few threads would be free yet, so the group would split up.
        needs_free_thread = any(map(self._rules.needs_free_thread, copy.loaded.batch.active))
        return None if needs_free_thread else copy.loaded
