"""What a ring of the doorbell says, and which entries need one (docs/protocol.md).

Times are the store's, in epoch seconds.
"""

from __future__ import annotations

import json
from typing import NamedTuple

from buquet.core import codec, index
from buquet.core.commit import Commit
from buquet.core.keys import Entry
from buquet.core.model import TaskStatus

HORIZON = 3700.0
"""An entry that is due more seconds ahead needs no ring: workers list at least once an hour."""

BUSY_GAP = 1.0
"""Rings less than this many seconds apart cost more than listings do."""

LONGEST_COVER = 30.0

RUNG_WITHIN = 3.0
"""How many seconds after its time in a listing an entry has been rung for. That time is rounded
down, a ring takes up to a second, and clocks differ."""


class Ring(NamedTuple):
    """The last ring of the doorbell."""

    at: float = 0.0
    cover: float = 0.0
    """For how many seconds it stands for later entries too. Workers list then, and nobody rings."""

    @property
    def until(self) -> float:
        """Entries that are written from then on need another ring."""
        return self.at + self.cover

    def covers(self, now: float) -> bool:
        """Return whether an entry that was just written needs no ring of its own."""
        return self.cover > 0 and self.at - RUNG_WITHIN <= now < self.until


def next_ring(last: Ring | None, now: float) -> Ring:
    """Return the ring that follows another. The longer a queue stays busy, the longer its cover.

    Without the last ring, it covers a second: so each process rings once a second at most.
    """
    if last is None:
        return Ring(now, BUSY_GAP)
    gap = now - last.until
    cover = 2 * last.cover + BUSY_GAP if gap < BUSY_GAP else last.cover / 2 - gap
    return Ring(now, min(max(cover, 0), LONGEST_COVER))


def needs_ring(commit: Commit) -> bool:
    """Return whether a commit has written an entry that workers have to hear of."""
    entry = index.entry_of(commit.new)
    has_pending = any(task.status is TaskStatus.PENDING for task in commit.new.unfinished)
    return has_pending and entry.key in commit.added and is_rung_for(entry, commit.at.timestamp())


def is_rung_for(entry: Entry, written_at: float) -> bool:
    """Return whether the tasks of an entry can soon start, or expire."""
    is_idle = entry.is_waiting and entry.expires is None
    return not is_idle and entry.due < written_at + HORIZON


def encode(ring: Ring) -> bytes:
    """Write a ring as JSON."""
    return json.dumps(ring._asdict()).encode()


def decode(body: bytes, now: float) -> Ring:
    """Read a ring. One that is damaged or from the future counts as none, and covers nothing."""
    try:
        found = codec.loads(body)
        ring = Ring(float(found["at"]), float(found["cover"]))
    except (ValueError, KeyError, TypeError, OverflowError):
        return Ring()
    return (
        ring if 0 <= ring.at <= now + RUNG_WITHIN and 0 <= ring.cover <= LONGEST_COVER else Ring()
    )
