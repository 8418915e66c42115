"""Remembers where a walk of the index can start, so that it skips old, useless entries."""

from __future__ import annotations

from datetime import datetime, timedelta

from attrs import define, field

from buquet.clock import EPOCH
from buquet.core import index, keys
from buquet.core.keys import minute_of

FULL_WALK_INTERVAL = timedelta(hours=1)
"""How often a walk begins at the very start: a process that hung may have written there."""


@define(eq=False)
class Watermark:
    """A key below which no entry is of use, and no new entry will be written."""

    _after: str = field(default=keys.ready_after(0), init=False)
    _looked_back_at: datetime = field(default=EPOCH, init=False)

    def start(self, now: datetime) -> str:
        """Return the key to list after."""
        # Once the clock has been set back, all new entries lie below the watermark.
        was_set_back = self._after > recent_start_key(now)
        if was_set_back or now - self._looked_back_at >= FULL_WALK_INTERVAL:
            self._looked_back_at = now
            self._after = keys.ready_after(0)
        return self._after

    def advance(self, now: datetime, after: str | None) -> None:
        """Move the watermark up after a walk that began at `now`.

        The walk found no useful entry up to the key `after`, or none at all if `after` is None.
        """
        self._after = min(recent_start_key(now), max(self._after, after or recent_start_key(now)))


def recent_start_key(now: datetime) -> str:
    """Return the key after which all new entries are written."""
    return keys.ready_after(minute_of(now) - index.WATERMARK_MINUTES)
