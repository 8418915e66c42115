"""What one worker holds of a shared limit, and when it asks for more. Times are epoch seconds."""

from __future__ import annotations

import math
from bisect import bisect_right

from attrs import define, field, frozen

BLOCK = 1.0
"""How many seconds' worth of starts one write reserves at most, and how far ahead they begin."""

START_WITHIN = 1.0
"""How many seconds after its time a reserved start may still be used. This bounds a burst."""

CONFIRM_EVERY = 10.0
"""For how many seconds slots are handed from task to task without a look at who is in line."""


@frozen
class Demand:
    """What a worker could do with a limit."""

    tasks: int
    """How many it knows to be due."""
    free: int
    """For how many it has a thread."""
    threads: int
    seconds: float
    """How long one keeps a thread, its requests included."""


@define(eq=False)
class Grant:
    """The slots and start times of one limit and key."""

    concurrency: int | None
    spacing: float
    slots: int = 0
    used: int = 0
    """How many claims it has, or is making."""
    starts: list[float] = field(factory=list)
    confirmed_at: float = 0.0
    idle_since: float = 0.0
    """When all its slots were last in use."""
    is_busy: bool = False
    """Whether a thread is reading or writing its object."""
    slots_at: float = 0.0
    """When to ask again, after slots were refused."""
    starts_at: float = 0.0
    """When to ask again, after starts were refused."""

    def room(self, now: float, *, ending: int = 0) -> int:
        """Return how many tasks may be claimed without a request."""
        ready = bisect_right(self.starts, now) - self._lapsed(now) if self.spacing else math.inf
        return max(int(min(self._spare(now, ending), ready)), 0)

    def _spare(self, now: float, ending: int = 0) -> float:
        if self.concurrency is None:
            return math.inf
        return self.slots - self.used + ending if now < self.confirmed_at + CONFIRM_EVERY else 0

    def _lapsed(self, now: float) -> int:
        return bisect_right(self.starts, now - START_WITHIN)

    def lacks_starts(self, now: float) -> bool:
        """Return whether it has a rate, and no start left to use now or later."""
        return bool(self.spacing) and self._lapsed(now) == len(self.starts)

    def may_ask(self, now: float) -> bool:
        """Return whether a request could make room."""
        if self.is_busy or now < self.starts_at:
            return False
        if self.concurrency is None or self._spare(now) > 0:
            return self.lacks_starts(now)
        return self.used < self.slots or (self.used < self.concurrency and now >= self.slots_at)

    def opens_at(self, now: float) -> float:
        """Return when time alone next changes `room` or `may_ask` for the better."""
        coming = self.starts[bisect_right(self.starts, now) :][:1]
        times = (self.slots_at, self.starts_at, *coming)
        return min((each for each in times if each > now), default=math.inf)

    def take(self, count: int, now: float) -> list[float]:
        """Use room for some claims. Return their starts, for `refund`."""
        self.used += count
        lapsed = self._lapsed(now)
        taken, self.starts = self.starts[lapsed : lapsed + count], self.starts[lapsed + count :]
        return taken

    def end(self, count: int, now: float) -> None:
        """Note that claims have ended, or were not made."""
        if self.used >= self.slots:
            self.idle_since = now
        self.used -= count

    def refund(self, starts: list[float]) -> None:
        """Put back the starts of claims that were not made."""
        self.starts = sorted(starts + self.starts)

    def block(self, first: float, demand: Demand, slots: int) -> list[float]:
        """Return the starts to reserve: no more than it can use, since nobody else will."""
        free, threads = demand.free, demand.threads
        if self.concurrency is not None:
            free, threads = min(free, slots - self.used), min(threads, slots)
        # Each round of its threads falls this much further behind the reserved times.
        behind = demand.seconds - threads * self.spacing
        usable = math.inf if behind <= 0 else free + threads * (START_WITHIN / 2 // behind)
        count = max(int(min(demand.tasks, usable, BLOCK / self.spacing, 1000)), 1)
        return [first + number * self.spacing for number in range(count)]
