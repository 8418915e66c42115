"""Decides how many calls of a large commit are stored at the same time."""

from __future__ import annotations

import math

from attrs import define, field

MAX_FAST_SECONDS = 2.5
"""A call that takes longer than this is slow, whatever `give_up_after` is. Twice this is the
default connect timeout. With much less, every call that opens a connection to a distant store would
count as slow, and a commit could outlast the web server's timeout."""

FAST_SHARE_OF_GIVE_UP = 0.375
"""A call is also slow if it takes more than this share of `give_up_after`. The load can double
before the first slow call finishes, and those later calls must still finish in time. With a smaller
share, calls would count as slow just because they open new HTTPS connections."""

SIZE_TOLERANCE_BYTES = 16_000
"""How far the calls may exceed their size limit. Otherwise a call would have to wait just because
it is a few bytes larger than the previous one."""


@define
class SlowStart:
    """Starts with one call, adds one after each fast call, and drops one after each slow call.

    Calls share the CPU and the uplink. If too many started together on a slow machine, they would
    all exceed `give_up_after`, and their tasks would be lost.

    The same rule limits the total size of the calls, because fast calls with small inputs don't
    show that the uplink can carry large ones.
    """

    _running_count: int = field(default=0, init=False)
    _free_calls: int = field(default=0, init=False)
    _free_bytes: int = field(default=0, init=False)

    def can_start(self, size: int) -> bool:
        """Return whether a call of `size` bytes may start now."""
        if self._running_count == 0:
            return True
        return self._free_calls > 0 and size <= self._free_bytes + SIZE_TOLERANCE_BYTES

    def record_start(self, size: int) -> None:
        """Count a call that has started."""
        self._running_count += 1
        self._free_calls -= 1
        self._free_bytes -= size

    def record_finish(self, size: int, *, seconds: float, give_up_after: float | None) -> None:
        """Make room for two calls like this one if it was fast, and for none if it was slow.

        Unused room isn't carried over. Otherwise a series of calls that had to wait for each other
        would let many later calls start together.
        """
        fast_seconds = min(MAX_FAST_SECONDS, FAST_SHARE_OF_GIVE_UP * (give_up_after or math.inf))
        self._running_count -= 1
        self._free_calls = 2 if seconds <= fast_seconds else 0
        self._free_bytes = self._free_calls * size
