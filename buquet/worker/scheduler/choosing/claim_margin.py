"""Estimates how close to its deadline a task can be, and still start in time.

Under overload, the first task in the order is always about to expire. Without a margin, a thread
would read that task and find it late, and by then the next task would be about to expire too. The
threads would stay busy and run nothing.
"""

from __future__ import annotations

from attrs import define

from buquet.worker.messages import Candidate
from buquet.worker.scheduler.load import Load

SHRINK_RATE = 0.05
"""By how many seconds the margin shrinks each second. Each missed deadline adds the duration of a
claim, so under overload, late claims take about this share of one thread."""

DEADLINE_ROUNDING_SECONDS = 1.0
"""The deadline in an entry's key is rounded up, so the real one can be this much earlier."""

MAX_MARGIN_IN_CLAIMS = 2
MAX_SLACK_SECONDS = 2.0
"""The margin is at most `MAX_MARGIN_IN_CLAIMS` average claims, plus this slack for rounding and
prefetch. Otherwise, a brief stall would make the worker pass over urgent tasks for minutes."""


@define(eq=False)
class ClaimMargin:
    """A margin that grows with each missed deadline, and shrinks to zero over time."""

    _load: Load
    _mean_claim_seconds: float = 0.0
    _seconds_at_last_miss: float = 0.0
    _missed_at: float = 0.0

    @property
    def seconds(self) -> float:
        """How far away a task's deadline must be for the task to keep its place in the order."""
        elapsed = abs(self._load.now - self._missed_at)  # the store's clock may have been set back
        return max(self._seconds_at_last_miss - SHRINK_RATE * elapsed, 0)

    def note_claim(self, seconds: float) -> None:
        """Record how long it took to read a batch and claim tasks in it."""
        mean = self._mean_claim_seconds or seconds
        self._mean_claim_seconds = mean + 0.2 * (seconds - mean)
        self._seconds_at_last_miss = min(self._seconds_at_last_miss, self._max_seconds)

    def note_wasted_read(self, candidate: Candidate, seconds: float) -> None:
        """Record a read that won no task. It counts as a miss if it ran into the deadline."""
        now = self._load.now
        if now - seconds < candidate.deadline <= now + DEADLINE_ROUNDING_SECONDS:
            self.note_claim(seconds)
            self.note_miss()

    def note_miss(self) -> None:
        """Record that a task expired between being chosen and being started."""
        self._seconds_at_last_miss = min(self.seconds + self._mean_claim_seconds, self._max_seconds)
        self._missed_at = self._load.now

    @property
    def _max_seconds(self) -> float:
        return MAX_SLACK_SECONDS + MAX_MARGIN_IN_CLAIMS * self._mean_claim_seconds
