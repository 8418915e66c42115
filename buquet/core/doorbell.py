"""Rules for the doorbell: the object that writers overwrite (ring) to wake idle workers.

Times are the store's, in epoch seconds. See docs/internals/protocol.md.
"""

import json
from typing import NamedTuple

from buquet.core import codec, index
from buquet.core.commit import Commit
from buquet.core.model import TaskStatus

RING_IF_DUE_WITHIN_SECONDS = 3700.0
"""A new entry needs a ring only if it is due within this time. Workers find later entries anyway,
since they list the index at least hourly."""

BUSY_RING_GAP_SECONDS = 1.0
"""The queue counts as busy if rings are less than this far apart. Ringing for each entry would then
cost more than letting workers list the index continually."""

MAX_COVER_SECONDS = 30.0

MAX_RING_LAG_SECONDS = 3.0
"""How far ahead of a reader's time a ring's time may be, since clocks differ."""


class Ring(NamedTuple):
    """One write of the doorbell."""

    at: float = 0.0
    cover: float = 0.0
    """For how many seconds after this ring workers keep listing the index. Entries written in that
    time need no ring of their own."""

    @property
    def until(self) -> float:
        """The end of the cover. Entries written later need another ring."""
        return self.at + self.cover

    def covers(self, now: float) -> bool:
        """Return whether an entry that was just written needs no ring of its own."""
        return self.cover > 0 and self.at - MAX_RING_LAG_SECONDS <= now < self.until


def next_ring(last: Ring | None, now: float) -> Ring:
    """Return the ring to write after `last`. Its cover grows while the queue stays busy.

    If `last` is unknown, the cover is one second, so a process rings at most once a second.
    """
    if last is None:
        return Ring(now, BUSY_RING_GAP_SECONDS)
    quiet_seconds = now - last.until
    if quiet_seconds < BUSY_RING_GAP_SECONDS:
        cover = 2 * last.cover + BUSY_RING_GAP_SECONDS
    else:  # a short lull leaves part of the cover, and a long one none
        cover = last.cover / 2 - quiet_seconds
    return Ring(now, min(max(cover, 0), MAX_COVER_SECONDS))


def needs_ring(commit: Commit) -> bool:
    """Return whether a commit has added an entry that idle workers must be woken for."""
    entry = index.entry_of(commit.new)
    has_pending = any(task.status is TaskStatus.PENDING for task in commit.new.unfinished)
    is_new = has_pending and entry.key in commit.added
    is_idle = entry.is_waiting and entry.expires is None
    is_soon = entry.due < commit.at.timestamp() + RING_IF_DUE_WITHIN_SECONDS
    return is_new and is_soon and not is_idle


def keys_to_announce(commit: Commit) -> tuple[str, ...]:
    """Return the key of a commit's new entry, if a worker could start its tasks now."""
    if not (commit.added and needs_ring(commit)):
        return ()
    entry = index.entry_of(commit.new)
    is_due = entry.due <= commit.at.timestamp() + BUSY_RING_GAP_SECONDS
    return (entry.key,) if is_due and not entry.is_waiting else ()


def encode(ring: Ring) -> bytes:
    """Encode a ring as JSON."""
    return json.dumps(ring._asdict()).encode()


def decode(body: bytes, now: float) -> Ring:
    """Decode the doorbell's JSON. Return a blank `Ring()` if it is damaged or in the future."""
    try:
        found = codec.loads(body)
        ring = Ring(float(found["at"]), float(found["cover"]))
    except ValueError, KeyError, TypeError, OverflowError:
        return Ring()
    is_valid = 0 <= ring.at <= now + MAX_RING_LAG_SECONDS and 0 <= ring.cover <= MAX_COVER_SECONDS
    return ring if is_valid else Ring()
