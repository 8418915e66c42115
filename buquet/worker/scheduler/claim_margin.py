"""Estimates how close to its deadline a task can be, and still start in time.

Under overload, the first task in the order is always about to expire. Without a margin, a thread
would read that task and find it late, and by then the next task would be about to expire too. The
threads would stay busy and run nothing.
"""

from collections import deque
from statistics import median

from buquet.worker.messages import Candidate
from buquet.worker.scheduler.load import Load

SHRINK_RATE = 0.05
"""By how many seconds the margin shrinks each second. Each missed deadline adds the time that it
wasted, so under overload, late claims take about this share of one thread."""

DEADLINE_ROUNDING_SECONDS = 1.0
"""The deadline in an entry's key is rounded up, so the real one can be this much earlier."""

MAX_MARGIN_FACTOR = 3
"""The margin is at most this multiple of the usual lead time plus the rounding. Otherwise, the
worker would keep passing over urgent tasks for minutes after a slow spell."""


class ClaimMargin:
    """A margin that grows with each missed deadline, and shrinks to zero over time.

    A task's lead time runs from the start of its claim until its handler can be called. It includes
    downloading a large input and starting a child process.
    """

    def __init__(self, load: Load) -> None:
        self._load = load
        # A stall can delay every thread at the same time, and must not change the median.
        sample_size = 2 * load.threads + 1
        self._lead_times = deque([0.0] * sample_size, maxlen=sample_size)
        self._seconds_at_last_miss = 0.0
        self._missed_at = 0.0

    @property
    def seconds(self) -> float:
        """How far away a task's deadline must be for the task to keep its place in the order."""
        elapsed = abs(self._load.now - self._missed_at)  # the store's clock may have been set back
        return max(self._seconds_at_last_miss - SHRINK_RATE * elapsed, 0)

    def is_too_late_for(self, batch: Candidate) -> bool:
        """Return whether a batch's first deadline would probably pass before its task starts."""
        return batch.deadline <= self._load.now + self.seconds

    def note_lead_time(self, seconds: float) -> None:
        """Record the lead time of a task that can still start."""
        self._lead_times.append(seconds)
        if self._seconds_at_last_miss and self.seconds:  # shorter lead times lower the margin's cap
            self._seconds_at_last_miss = min(self._seconds_at_last_miss, self._max_seconds())

    def note_wasted_read(self, candidate: Candidate, seconds: float) -> None:
        """Record a read that won no task. It counts as a miss if it ran into the deadline."""
        now = self._load.now
        begun_at = now - seconds
        if begun_at < candidate.deadline <= now + DEADLINE_ROUNDING_SECONDS:
            self.note_miss(seconds)

    def note_miss(self, wasted_seconds: float) -> None:
        """Record that a task expired between being chosen and being started."""
        self._lead_times.append(wasted_seconds)
        max_seconds = self._max_seconds()
        if wasted_seconds > max_seconds:  # a stall, which says nothing about the next claim
            return
        self._seconds_at_last_miss = min(self.seconds + wasted_seconds, max_seconds)
        self._missed_at = self._load.now

    def _max_seconds(self) -> float:
        return MAX_MARGIN_FACTOR * (median(self._lead_times) + DEADLINE_ROUNDING_SECONDS)
