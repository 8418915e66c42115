"""Chooses the late batches that a sweep visits itself, and those that it leaves to a catch-up."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta
from heapq import heappop, heappush

from attrs import define, field

from buquet.core import overdue
from buquet.core.keys import Entry
from buquet.ledger.reader import ListedEntry

LONG_OVERDUE = timedelta(minutes=2)
"""A deadline this old had already passed at the previous sweep, if you sweep every minute."""


@define(eq=False)
class Triage:
    """Holds a sweep's visits back until its listing shows whether there is an overdue backlog.

    The index lists the oldest batches first, but the most recent deadlines matter most.
    """

    _now: datetime
    _on_left: Callable[[Entry], None]
    """Called for each entry that is left to a catch-up."""
    left_count: int = field(default=0, init=False)
    _late: list[tuple[int | None, str, ListedEntry]] = field(factory=list, init=False)
    """A heap of the late entries with the most recent deadlines."""
    _late_weight: int = field(default=0, init=False)
    _others: list[ListedEntry] = field(factory=list, init=False)

    @property
    def has_late(self) -> bool:
        """Whether any late entry is being held back."""
        return bool(self._late)

    def add_late(self, found: ListedEntry) -> None:
        """Hold a late entry back. If there are too many, leave the oldest to a catch-up."""
        heappush(self._late, (found.entry.expires, found.entry.key, found))
        self._late_weight += overdue.weight_of(found.entry)
        while overdue.is_backlog(self._late_weight):
            _, _, oldest = heappop(self._late)
            self._late_weight -= overdue.weight_of(oldest.entry)
            self.leave(oldest.entry)

    def add_other(self, found: ListedEntry) -> None:
        """Hold any other entry back, so that its visit doesn't delay the late ones before it."""
        self._others.append(found)

    def leave(self, entry: Entry) -> None:
        """Leave an entry to a catch-up."""
        self.left_count += 1
        self._on_left(entry)

    def finish(self) -> list[ListedEntry]:
        """Return the entries to visit in index order, except that long overdue ones come last."""
        visits = list(self._others)
        for _, _, found in self._late:
            # Sweeps on several machines would otherwise race for these batches every minute.
            if self.left_count and self._is_long_overdue(found):
                self.leave(found.entry)
            else:
                visits.append(found)
        return sorted(visits, key=lambda found: (self._is_long_overdue(found), found.entry.key))

    def _is_long_overdue(self, found: ListedEntry) -> bool:
        return found.entry.has_expired_at(self._now - LONG_OVERDUE)
