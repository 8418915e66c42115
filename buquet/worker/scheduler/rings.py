"""Tracks the doorbell's rings, and whether its silence really means that no task is new."""

from __future__ import annotations

import math
from datetime import datetime
from typing import NamedTuple

from attrs import define, field

from buquet.core import doorbell
from buquet.core.doorbell import BUSY_RING_GAP_SECONDS, MAX_RING_LAG_SECONDS, Ring
from buquet.core.keys import Entry
from buquet.ledger.doorbell import DoorbellReading

DOORBELL_DISTRUST_SECONDS = 86400.0
"""How long a worker polls as if there were no doorbell, after it has found an entry for which
nobody rang."""

RINGING_UNTIL_BUSY_SECONDS = 4.0
"""After the doorbell has been rung without a break for this long, the queue counts as busy. A
further ring then triggers no extra poll."""


class _PeriodWithoutRings(NamedTuple):
    """A period in which nobody has rung the doorbell, and which no earlier ring covers."""

    since: float = math.inf
    until: float = 0.0

    def proves_missing_ring(self, written_at: float) -> bool:
        return self.since < written_at < self.until - MAX_RING_LAG_SECONDS


@define(eq=False)
class Rings:
    """One worker's readings of the doorbell."""

    needs_poll: bool = False
    """Whether the doorbell has rung since the last poll began."""
    has_rung: bool = False
    """Whether the doorbell has rung since the worker began."""
    read_at: float = 0.0
    unrung_at: float = 0.0
    """The write time of the last entry for which nobody rang the doorbell."""
    is_readable: bool = False
    uses_revision: bool = False
    _version: object = None
    _ring: Ring = field(factory=Ring)
    _busy_since: float = math.inf
    """Since when rings have covered new entries without a gap."""
    _next_cover_until: float = 0.0
    """If the last ring had a long cover: when the cover of the next ring would end. This worker may
    never see that next ring, because another writer can overwrite it without reading it."""
    _silence: _PeriodWithoutRings = field(factory=_PeriodWithoutRings)
    _last_silence: _PeriodWithoutRings = field(factory=_PeriodWithoutRings)
    """The period without rings that ended with the last ring. It is kept because the poll after
    that ring may find entries that were written during the period."""
    _ring_awaited_since: float = math.inf
    """The write time of the oldest listed entry whose writer has not rung yet, but still may."""

    @property
    def covered_until(self) -> float:
        """Until when writers don't ring, since the last ring covers their entries."""
        return self._ring.until if self._ring.cover else 0.0

    def is_reliable_after(self, moment: float) -> bool:
        """Return whether a ring will announce each entry that is written after a moment."""
        is_awaiting_ring = self._ring_awaited_since < math.inf
        is_doubted = is_awaiting_ring or moment < self.unrung_at + DOORBELL_DISTRUST_SECONDS
        may_be_covered = moment <= max(self.covered_until, self._next_cover_until)
        return self.is_readable and not (is_doubted or may_be_covered)

    def note_reading(self, reading: DoorbellReading | None, now: float, polled_at: float) -> None:
        """Record a reading of the doorbell. `reading` is None if the doorbell could not be read."""
        self.read_at, self.is_readable = now, reading is not None
        self.uses_revision = reading is not None and reading.ring is None
        if reading is None:
            return
        is_new, self._version = reading.version != self._version, reading.version
        if reading.ring is None:
            self.needs_poll |= is_new
            return
        is_unlisted = polled_at < self.covered_until
        self._note_ring(reading.ring, now, is_new=is_new, is_unlisted=is_unlisted)

    def _note_ring(self, ring: Ring, now: float, *, is_new: bool, is_unlisted: bool) -> None:
        is_covered = ring.cover and now < ring.until + BUSY_RING_GAP_SECONDS
        self._busy_since = min(self._busy_since, ring.at) if is_covered else math.inf
        if (is_new or is_unlisted) and ring.until < self._busy_since + RINGING_UNTIL_BUSY_SECONDS:
            self.needs_poll = True
        if ring.cover > BUSY_RING_GAP_SECONDS:
            self._next_cover_until = (
                doorbell.next_ring(ring, ring.until).until + BUSY_RING_GAP_SECONDS
            )
        if is_new:
            self.has_rung |= self._silence.since < math.inf
            self._last_silence, self._ring_awaited_since = self._silence, math.inf
        self._ring, self._silence = ring, _PeriodWithoutRings(ring.until, now)
        if self._silence.proves_missing_ring(self._ring_awaited_since):
            self.unrung_at = max(self.unrung_at, self._ring_awaited_since)
            self._ring_awaited_since = math.inf

    def note_poll(self) -> None:
        """Record that a poll begins. It will find the entries of all rings so far."""
        self.needs_poll = False

    def reset_clock(self, now: float) -> None:
        """Forget the times that are now in the future, after the store's clock was set back."""
        self.read_at, self.unrung_at = now, min(self.unrung_at, now)
        self._ring, self._silence, self._last_silence = (
            Ring(),
            _PeriodWithoutRings(),
            _PeriodWithoutRings(),
        )
        self._ring_awaited_since = self._busy_since = math.inf
        self._next_cover_until = 0.0

    def note_entry(self, entry: Entry, modified: datetime) -> None:
        """Check whether a listed entry's writer rang. If it did not, distrust the doorbell.

        A delayed entry needs no ring.
        """
        if self.uses_revision or not self.is_readable:
            return
        written_at = modified.timestamp()
        may_be_covered = written_at <= self._next_cover_until
        earliest = written_at - MAX_RING_LAG_SECONDS
        if may_be_covered or not doorbell.entry_needs_ring(entry, earliest):
            return
        silences = self._silence, self._last_silence
        if any(each.proves_missing_ring(written_at) for each in silences):
            self.unrung_at = max(self.unrung_at, written_at)
        elif written_at > self._silence.since:
            self._ring_awaited_since = min(self._ring_awaited_since, written_at)
