"""Tracks the deadlines of listed entries, and this worker's turn to expire each batch."""

from __future__ import annotations

import math
from collections.abc import Sequence
from heapq import nsmallest

from attrs import define, field

from buquet.ledger.reader import ListedEntry
from buquet.store import Listed
from buquet.worker.messages import PageRequest
from buquet.worker.scheduler.roster import Roster

MAX_TRACKED_ENTRIES = 2000
"""How many entries with a deadline are tracked. When there are twice as many, only this many of the
earliest are kept. The tasks of the others are expired by sweeps and idle threads."""

MAX_LATE_BATCHES = 250
"""The most late batches that one call of `take_entries_to_expire` returns."""

READ_BEFORE_DEADLINE_SECONDS = 0.2
"""How long before the deadline in its entry's key a batch is read. The key's deadline is rounded up
to a whole second, so the real one may be earlier, and a task should expire within a second."""

MAX_EXPIRING_WORKERS = 8
"""How many workers check a late batch, one after another within twice `poll_max`. All but the first
usually find its tasks expired already."""


@define(eq=False)
class _TrackedEntry:
    listed: ListedEntry
    deadline: float
    """The next deadline in the batch. The key may show an earlier deadline."""


@define(eq=False)
class Deadlines:
    """The entries with a deadline, whether or not this worker could run their tasks."""

    _roster: Roster
    _poll_max: float
    next_expiry_at: float = math.inf
    """The earliest time at which a batch may have tasks to expire."""
    _tracked: dict[str, _TrackedEntry] = field(factory=dict)

    def add(self, listed: ListedEntry, deadline: float) -> None:
        """Track the deadline of an entry, unless it is tracked already."""
        if listed.entry.key in self._tracked:
            return
        self._tracked[listed.entry.key] = _TrackedEntry(
            listed, deadline - READ_BEFORE_DEADLINE_SECONDS
        )
        self.next_expiry_at = min(self.next_expiry_at, deadline - READ_BEFORE_DEADLINE_SECONDS)
        self._roster.is_needed = True
        if len(self._tracked) > 2 * MAX_TRACKED_ENTRIES:
            kept = nsmallest(MAX_TRACKED_ENTRIES, self._tracked.values(), key=self._read_at)
            self._tracked = {each.listed.entry.key: each for each in kept}

    def remove(self, key: str) -> None:
        """Stop tracking the entry with this key."""
        self._tracked.pop(key, None)

    def remove_unlisted(self, request: PageRequest, page: Sequence[Listed]) -> None:
        """Forget the entries that lie in the range of `page` but are missing from it."""
        if self._tracked:
            last = page[-1].key if len(page) >= request.limit else "~"
            for key in self._tracked.keys() - {each.key for each in page}:
                if request.after < key <= last:
                    del self._tracked[key]

    def take_entries_to_expire(self, now: float) -> list[ListedEntry]:
        """Return the entries to expire now.

        Each is returned again later, unless `set_next_deadline` is called for it.
        """
        if now < self.next_expiry_at:
            return []
        late = [each for each in self._tracked.values() if each.deadline <= now]
        turns = {each: self._read_at(each) for each in late}
        taken = nsmallest(
            MAX_LATE_BATCHES, (each for each in late if turns[each] <= now), key=turns.__getitem__
        )
        again_at = now + self._poll_max
        for tracked in taken:
            tracked.deadline = turns[tracked] = again_at
        times = (turns.get(each, each.deadline) for each in self._tracked.values())
        self.next_expiry_at = min(times, default=math.inf)
        if late:  # the roster may give this worker an earlier turn by then
            self.next_expiry_at = min(self.next_expiry_at, again_at)
        return [each.listed for each in taken]

    def set_next_deadline(self, key: str, deadline: float) -> None:
        """Set an entry's next deadline, as read from its batch; infinite if there is none."""
        if tracked := self._tracked.get(key):
            tracked.deadline = deadline
            self.next_expiry_at = min(self.next_expiry_at, deadline)

    def _read_at(self, tracked: _TrackedEntry) -> float:
        place = self._roster.expiry_rank(tracked.listed.entry)
        wait = place / MAX_EXPIRING_WORKERS * 2 * self._poll_max
        return tracked.deadline + wait if place < MAX_EXPIRING_WORKERS else math.inf
