"""`Watermark`: lets a scan of the index skip old entries that it has no use for."""

from datetime import datetime, timedelta

from attrs import define, field

from buquet.clock import EPOCH
from buquet.core import index, keys
from buquet.core.keys import minute_of

FULL_SCAN_INTERVAL = timedelta(hours=1)
"""How often a scan lists the index from its beginning, instead of skipping old keys. A stalled
process may have written an entry among them."""


@define(eq=False)
class Watermark:
    """The index key at which scans start, so that they skip old entries of no use to them.

    No new entry is expected below it.
    """

    _after: str = field(default=keys.ready_minute_prefix(0), init=False)
    _last_full_scan_at: datetime = field(default=EPOCH, init=False)
    _rescans: int = field(default=0, init=False)

    def start(self, now: datetime, rescans: int) -> str:
        """Return the key after which the next scan starts listing, given `Control.rescans`."""
        # Once the clock has been set back, all new entries lie below the watermark.
        was_set_back = self._after > lowest_new_entry_key(now)
        is_due = rescans != self._rescans or now - self._last_full_scan_at >= FULL_SCAN_INTERVAL
        if was_set_back or is_due:
            self._last_full_scan_at = now
            self._rescans = rescans
            self._after = keys.ready_minute_prefix(0)
        return self._after

    def advance(self, now: datetime, after: str | None) -> None:
        """Move the starting key of later scans forward, after a scan that began at `now`.

        That scan found no useful entry up to the key `after`, or none at all if `after` is None.
        """
        lowest_new = lowest_new_entry_key(now)
        reached = max(self._after, after or lowest_new)
        self._after = min(reached, lowest_new)


def lowest_new_entry_key(now: datetime) -> str:
    """Return the lowest key at which a new entry can still be written."""
    return keys.ready_minute_prefix(minute_of(now) - index.MAX_ENTRY_BACKDATE_MINUTES)
