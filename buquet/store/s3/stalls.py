"""Distinguishes a stalled request from a slow store.

AWS advises to send a request of under 512 KB again after two seconds, on a new connection. On a
store that always takes longer, that would double every request. So a try is cut short only while
responses come quickly.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from buquet.clock import Clock

STALLED_AFTER = 2.0
"""Seconds of silence after which a small request is sent again."""

QUICK = 1.0
"""The most seconds that a quick response takes."""

SMALL = 512_000
"""The most bytes in a small request."""


def first_timeout(timeout: float | None) -> float | None:
    """Shorten the timeout of a try, if that leaves as much time for the next."""
    return STALLED_AFTER if timeout is None or timeout >= 2 * STALLED_AFTER else timeout


class Stalls:
    """Remembers which requests were slow."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._was_last_slow = False
        # By thread, or the quick responses of others could cut every try of a slow request short.
        self._local = threading.local()

    def expects_quick(self, operation: str, params: dict[str, Any]) -> bool:
        """Return whether a request is small, and neither the last request nor its kind was slow."""
        is_small = len(params.get("Body", b"")) <= SMALL and operation != "delete_objects"
        was_slow = self._was_last_slow or getattr(self._local, _kind(operation, params), False)
        return is_small and not was_slow

    @contextmanager
    def timing(self, operation: str, params: dict[str, Any]) -> Iterator[None]:
        """Record whether a try was slow."""
        begun = self._clock.monotonic()
        try:
            yield
        finally:
            is_slow = self._was_last_slow = self._clock.monotonic() - begun > QUICK
            setattr(self._local, _kind(operation, params), is_slow)


def _kind(operation: str, params: dict[str, Any]) -> str:
    """Conditional writes are a kind of their own: on some stores they wait for each other."""
    return f"{operation}_if" if params.keys() & {"IfMatch", "IfNoneMatch"} else operation
