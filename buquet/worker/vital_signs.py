"""Collects what `doctor` needs from a worker's record to tell an outage from a busy day."""

from __future__ import annotations

from collections import deque
from datetime import datetime

from attrs import define, field

from buquet.core.attempts import ATTEMPT_MEMORY, KEPT_ATTEMPTS, RecentAttempts, as_milliseconds


@define(eq=False)
class VitalSigns:
    """Remembers how the last attempts of each type ended, and since when no thread was free."""

    _attempts: dict[str, deque[tuple[datetime, bool]]] = field(factory=dict)
    """By `Task.name`: when each attempt ended, and whether it failed."""
    _has_completed: bool = False
    """Whether a task has completed since the last heartbeat."""
    _stalled_since: datetime | None = None

    def note_attempt(self, name: str, at: datetime, *, has_failed: bool) -> None:
        """Take note of an attempt that has failed or completed. Any thread may call this."""
        if name not in self._attempts:
            self._attempts.setdefault(name, deque(maxlen=KEPT_ATTEMPTS))
        self._attempts[name].append((at, has_failed))
        if not has_failed:
            self._has_completed = True

    def recent_attempts(self, now: datetime) -> tuple[RecentAttempts, ...]:
        """Return the last attempts of the types that have failed lately.

        The other types are left out, or each heartbeat would grow with the number of types.
        """
        found = []
        for name, attempts in self._attempts.copy().items():
            recent = [each for each in attempts.copy() if now - each[0] < ATTEMPT_MEMORY]
            failed = tuple(as_milliseconds(at) for at, has_failed in recent if has_failed)
            completed = tuple(as_milliseconds(at) for at, has_failed in recent if not has_failed)
            if failed:
                found.append(RecentAttempts(name, failed, completed))
        return tuple(found)

    def check_for_stall(self, now: datetime, *, has_free_thread: bool) -> datetime | None:
        """Return since when each check has found all threads taken, and no task has completed."""
        if has_free_thread:
            self._stalled_since = None
        elif self._has_completed or self._stalled_since is None:
            self._stalled_since = now
        self._has_completed = False
        return self._stalled_since
