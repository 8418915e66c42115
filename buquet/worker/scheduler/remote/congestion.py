"""Detects an overloaded store, and limits the requests that don't start tasks while it lasts.

On an overloaded store, each request delays all the others. Expiring a task takes about as many
requests as running it, and expiry has more threads than the pool. Without a limit, expiring the
tasks of one spike would make the next tasks late too, and the queue might never recover.

The limit works like TCP's congestion window. Slow claims reduce it to one batch, and it grows again
while requests are fast.

A slow network looks like an overloaded store, but holding requests back doesn't make it any faster.
So the limit applies only where there is also evidence of waste, such as a backlog of late batches.
"""

import math
from collections import deque
from collections.abc import Sequence
from statistics import median
from typing import NamedTuple

from attrs import define, field

from buquet.worker.scheduler.load import Load

SAMPLE_SIZE = 7
"""The latency is the median of this many claims, so that a few stalled requests have no effect."""

SLOWDOWN_FACTOR = 4
"""Claims are slow at this multiple of the baseline latency. A distant store isn't overloaded."""

BASELINE_SECONDS = 180.0
"""The baseline is the best latency in this period, so a slowdown that lasts longer becomes normal.
With only a minute, a spike would become normal before the queue had recovered from it."""

MIN_SLOW_SECONDS = 0.5
MAX_SLOW_SECONDS = 3.0
"""The bounds of that threshold. Without the upper one, any overload that lasts would come to count
as normal."""

OVERLOAD_SECONDS = 60.0
"""How long a store counts as overloaded after claims were slow. Claims speed up as soon as expiry
makes way for them, which doesn't mean that the store has room for both."""

MAX_WINDOW = 32
"""Once the window has grown to this size, there is no limit."""

EXPIRY_PAUSE_SECONDS = 3.0
"""The pause between two expiries while both they and claims are slow. On a small server, even one
expiry at a time from each worker would use a third of the capacity."""

WARN_AFTER_SECONDS = 10.0
"""How long an overload must last before the worker warns of it."""

WARNING_INTERVAL_SECONDS = 300.0


class _Latency(NamedTuple):
    seconds: float
    measured_at: float


@define(eq=False)
class Congestion:
    """The latency of a worker's claims, and the room that it leaves for other requests."""

    _load: Load
    _window: int = MAX_WINDOW
    _recent_claims: deque[float] = field(factory=lambda: deque(maxlen=SAMPLE_SIZE))
    _best_latencies: deque[_Latency] = field(factory=deque)
    """The baseline, followed by the latencies that will replace it in turn as it gets too old."""
    _expiry_behind_at: float = math.inf
    _first_slow_at: float = -math.inf
    _last_slow_at: float = -math.inf
    _expiry_paused_at: float = -math.inf
    _warned_at: float = -math.inf

    def window(self) -> int | None:
        """Return how many batches to expire or read speculatively at a time; None for no limit."""
        return self._window if self._window < MAX_WINDOW else None

    def expiry_window(self) -> int | None:
        """Return the window if expiry has fallen behind, or else None."""
        return self.window() if self._load.now >= self._expiry_behind_at else None

    @property
    def is_overloaded(self) -> bool:
        """Whether claims have recently been slow."""
        return self._seconds_since(self._last_slow_at) < OVERLOAD_SECONDS

    @property
    def expiry_pause(self) -> float:
        """How many seconds to wait before expiring another batch."""
        return max(EXPIRY_PAUSE_SECONDS - self._seconds_since(self._expiry_paused_at), 0)

    def baseline_seconds(self) -> float:
        """Return the best recent latency of claims; infinite until there have been a few."""
        return self._best_latencies[0].seconds if self._best_latencies else math.inf

    def slow_seconds(self) -> float:
        """Return the duration above which a claim is slow."""
        baseline = self.baseline_seconds()
        return min(max(SLOWDOWN_FACTOR * baseline, MIN_SLOW_SECONDS), MAX_SLOW_SECONDS)

    def note_claim(self, seconds: float) -> None:
        """Record how long the store took to read a batch and write a claim."""
        self._recent_claims.append(seconds)
        if len(self._recent_claims) < SAMPLE_SIZE:
            return
        latency = median(self._recent_claims)
        self._update_baseline(latency)
        if min(seconds, latency) > self.slow_seconds():  # this claim is slow, and so are most
            if not self.is_overloaded:
                self._first_slow_at = self._load.now
            self._last_slow_at = self._load.now
            self._window = 1
        else:
            self._adjust_window(seconds)

    def _update_baseline(self, latency: float) -> None:
        """Add a latency, and drop those that are too old or can no longer become the best."""
        best_latencies = self._best_latencies
        while best_latencies and best_latencies[-1].seconds >= latency:
            best_latencies.pop()
        best_latencies.append(_Latency(latency, self._load.now))
        while self._seconds_since(best_latencies[0].measured_at) > BASELINE_SECONDS:
            best_latencies.popleft()

    def _adjust_window(self, seconds: float) -> None:
        """Widen the window after a fast claim or expiry, and narrow it after any other."""
        has_room = seconds < self.slow_seconds() / 2 or not self.is_overloaded
        self._window = min(self._window + 1, MAX_WINDOW) if has_room else max(self._window - 1, 1)

    def note_late_batches(self, expected_times: Sequence[float]) -> None:
        """Record by when each batch that this worker has to expire would normally be done.

        Expiry is behind once a full window of them has missed that time. On a store that is merely
        slow, expiry keeps up, and a limit would only delay `on_expired` more and more.
        """
        has_many = len(expected_times) >= MAX_WINDOW
        self._expiry_behind_at = sorted(expected_times)[MAX_WINDOW - 1] if has_many else math.inf

    def note_expiries(self, durations: Sequence[float]) -> None:
        """Record how long it took to expire each of some batches."""
        for seconds in durations:
            self._adjust_window(seconds)
        are_claims_slow = self._seconds_since(self._last_slow_at) < EXPIRY_PAUSE_SECONDS
        if are_claims_slow and self.expiry_window() == 1:  # even one expiry at a time is too much
            self._expiry_paused_at = self._load.now

    def take_warning(self) -> float | None:
        """Return the latency of claims if it is time to warn of it, and otherwise None."""
        has_lasted = self._last_slow_at > self._first_slow_at + WARN_AFTER_SECONDS
        is_due = self._last_slow_at > self._warned_at + WARNING_INTERVAL_SECONDS
        if not (has_lasted and is_due):
            return None
        self._warned_at = self._last_slow_at
        return median(self._recent_claims)

    def _seconds_since(self, moment: float) -> float:
        return abs(self._load.now - moment)  # the store's clock may have been set back
