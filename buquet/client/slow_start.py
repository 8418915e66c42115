"""Decides how many calls of a large commit are stored at the same time."""

import math
from collections import defaultdict

from attrs import define, field

from buquet.ledger.payloads import MAX_INLINE_BYTES

MAX_FAST_SECONDS = 2.5
"""A call that takes longer than this is slow, whatever `give_up_after` is. Twice this is the
default connect timeout. With much less, every call that opens a connection to a distant store would
count as slow, and a commit could outlast the web server's timeout."""

FAST_SHARE_OF_GIVE_UP = 0.375
"""A call is also slow if it takes more than this share of `give_up_after`. The load can double
before the first slow call finishes, and those later calls should still finish in time. With a
smaller share, calls would count as slow just because they open new HTTPS connections."""


@define
class _Count:
    running: int = 0
    limit: int = 1


@define
class SlowStart:
    """Starts with one call, adds one after each fast call, and drops one after each slow call.

    Calls share the CPU and the uplink. If too many started together on a slow machine, they would
    all exceed `give_up_after`, and the commit would lose time by repeating them one by one.

    Fast calls with small inputs don't show that the uplink can carry large ones. So the calls over
    64 KiB also have a count of their own, as do the calls over 128 KiB, 256 KiB, and so on.
    """

    _count_by_size_class: dict[int, _Count] = field(factory=lambda: defaultdict(_Count), init=False)

    def can_start(self, size: int) -> bool:
        """Return whether a call of `size` bytes may start now."""
        return all(count.running < count.limit for count in self._counts(size))

    def record_start(self, size: int) -> None:
        """Count a call that has started."""
        for count in self._counts(size):
            count.running += 1

    def record_finish(self, size: int, *, seconds: float, give_up_after: float | None) -> None:
        """Make room for two calls if this call was fast, and for none if it was slow.

        Unused room doesn't add up. Otherwise a series of calls that had to wait for each other
        would let many later calls start together.
        """
        fast_seconds = min(MAX_FAST_SECONDS, FAST_SHARE_OF_GIVE_UP * (give_up_after or math.inf))
        for count in self._counts(size):
            count.running -= 1
            if seconds <= fast_seconds:
                count.limit = max(count.limit, count.running + 2)
            else:
                count.limit = max(1, count.running)

    def _counts(self, size: int) -> list[_Count]:
        """Return the counts of a call's size class and of all smaller classes."""
        size_class = (size // MAX_INLINE_BYTES).bit_length()
        return [self._count_by_size_class[each] for each in range(size_class + 1)]
