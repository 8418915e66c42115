"""Limits how many tasks of a type run at a time, and start in a period, in this process."""

from __future__ import annotations

import math
import threading

from buquet.client.rate import Rate
from buquet.clock import Clock


class LocalLimit:
    """The limits of one task type within this process.

    Claims count, not only running tasks, so no task is claimed that can't start. The rate is a
    token bucket: after a quiet period, `count` tasks may start at once, then one for each new
    token.
    """

    def __init__(self, clock: Clock, concurrency: int | None, rate: Rate | None) -> None:
        self._clock = clock
        self._concurrency = math.inf if concurrency is None else concurrency
        self._rate = rate
        self._running = 0
        self._tokens = float(rate.count) if rate else math.inf
        self._filled_at = clock.monotonic()
        self._lock = threading.Lock()

    def room(self, *, ending: int = 0) -> int:
        """Return how many claims `take` would allow."""
        with self._lock:
            return self._room(ending)

    def spacing(self, duration: float) -> float:
        """Return how many seconds lie between two starts, for tasks of a duration."""
        by_rate = self._rate.seconds / self._rate.count if self._rate else 0.0
        return max(duration / self._concurrency, by_rate)

    def take(self, wanted: int, *, ending: int = 0) -> int:
        """Reserve up to `wanted` claims while others are `ending`. Return how many are allowed."""
        with self._lock:
            given = min(wanted, self._room(ending))
            self._running += given
            self._tokens -= given
            return given

    def refund(self, count: int) -> None:
        """Give back reservations for tasks that were not claimed after all."""
        with self._lock:
            self._running -= count
            self._tokens += count

    def end(self, count: int) -> None:
        """Note that claims have ended."""
        with self._lock:
            self._running -= count

    def opens_in(self) -> float:
        """Return in how many seconds `take` will allow a claim: 0 if it does now.

        It is infinite if a task must end first, since nobody knows when it will.
        """
        with self._lock:
            self._fill()
            if self._running >= self._concurrency:
                return math.inf
            if self._rate is None or self._tokens >= 1:
                return 0.0
            return (1 - self._tokens) * self._rate.seconds / self._rate.count

    def _room(self, ending: int) -> int:
        self._fill()
        return max(int(min(self._concurrency - self._running + ending, self._tokens)), 0)

    def _fill(self) -> None:
        if self._rate is None:
            return
        now = self._clock.monotonic()
        come = (now - self._filled_at) * self._rate.count / self._rate.seconds
        self._tokens = min(self._tokens + come, float(self._rate.count))
        self._filled_at = now
