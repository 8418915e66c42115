"""When a worker polls: soon while that wins it tasks, and at least once per `poll_max`."""

from __future__ import annotations

import math
from collections.abc import Callable

from buquet.worker.messages import Candidate
from buquet.worker.scheduler.roster import Roster
from buquet.worker.scheduler.scans import Scans
from buquet.worker.settings import Settings

WATCH_EVERY = 0.025
"""Seconds between two checks of a store that tells for free whether anybody has written."""

KEYS_A_SECOND = 5000
"""How many keys the polls of such a store may go through: that takes a few percent of a core."""


class Pace:
    """What a worker's polls have won it, and so when the next is due."""

    def __init__(self, settings: Settings, scans: Scans, roster: Roster, now: float) -> None:
        self.has_changed: bool | None = None
        """Whether anybody has written since the last poll; None if the store does not tell."""
        self.won_at = now
        """When the last poll began that led to a claim."""
        self._won_type = ""
        self._poll_min = settings.poll_min.total_seconds() if settings.poll_min else None
        self._poll_max = settings.poll_max.total_seconds()
        self._scans = scans
        self._roster = roster

    def poll_at(
        self, known: int, *, has_next: bool, is_free: bool, is_full: Callable[[], bool]
    ) -> float:
        """Return when to poll.

        Args:
            known: how many candidates the worker has.
            has_next: whether one of them may start.
            is_free: whether a thread is.
            is_full: tells whether tasks wait, and no handler has room for one.
        """
        scans, longest = self._scans, self._poll_max
        if not scans.polled_at:
            return math.inf  # the look-back comes first
        if scans.is_starting:
            return self._after(longest / 2)  # only the whole backlog tells what is first
        if has_next:  # listing each shard of a long backlog takes time
            return self._after(longest * (0.8 if scans.is_long else 1))
        if self.has_changed is not None:
            pause = (known + scans.poll_size) / KEYS_A_SECOND
            return self._after(pause if self.has_changed and is_free else longest)
        # Only work that it has won makes a worker poll sooner; each empty poll adds half.
        pause = (scans.polled_at - self.won_at) / 2 if is_free and not is_full() else longest
        if self._poll_min is not None:
            return self._after(pause)
        return self._roster.seat(self._won_type).next_turn(scans.polled_at, pause, longest)

    def _after(self, pause: float) -> float:
        shortest = self._poll_min or WATCH_EVERY
        return self._scans.polled_at + min(max(pause, shortest), self._poll_max)

    def watch_every(self, *, is_free: bool) -> float:
        """Return how often to ask the store whether anybody has written."""
        watches = self.has_changed is False and is_free
        return (self._poll_min or WATCH_EVERY) if watches else math.inf

    def note_win(self, candidate: Candidate) -> bool:
        """Note that a read has led to a claim. Return whether the next poll may come sooner."""
        is_news = candidate.polled_at > self.won_at
        if is_news:
            self.won_at, self._won_type = candidate.polled_at, candidate.entry.task_type
        return is_news
