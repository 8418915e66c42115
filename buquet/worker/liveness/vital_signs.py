"""Collects what `doctor` needs from a worker's record to tell an outage from a busy day."""

from collections import deque
from datetime import datetime

from attrs import define, field

from buquet.core.attempts import ATTEMPT_MEMORY, KEPT_ATTEMPTS, RecentAttempts, as_milliseconds
from buquet.core.commit import Commit


@define(eq=False)
class VitalSigns:
    """Remembers how the last attempts of each type ended, and since when no thread was free."""

    has_seen_failures: bool = False
    _attempts: dict[str, deque[tuple[datetime, bool]]] = field(factory=dict)
    """When each attempt ended, and whether it failed; by `Task.name`, from its first failure on."""
    _completed: int = 0
    """How many tasks had completed at the last heartbeat."""
    _stalled_since: datetime | None = None

    def note_attempts(self, commit: Commit, worker_id: str) -> None:
        """Take note of a worker's attempts that a commit ends. Any thread may call this."""
        for error in commit.errors.values():
            if error.is_failure and error.task.worker_id == worker_id:
                self.has_seen_failures = True
                attempts = self._attempts.setdefault(error.task.name, deque(maxlen=KEPT_ATTEMPTS))
                attempts.append((commit.at, True))
        for task, revision in commit.revisions:
            is_own_success = revision.event == "completed" and revision.by == worker_id
            if is_own_success and task.name in self._attempts:
                self._attempts[task.name].append((commit.at, False))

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

    def check_for_stall(
        self, now: datetime, *, completed: int, has_free_thread: bool
    ) -> datetime | None:
        """Return since when each check has found all threads taken, and no more tasks completed."""
        if has_free_thread:
            self._stalled_since = None
        elif completed != self._completed or self._stalled_since is None:
            self._stalled_since = now
        self._completed = completed
        return self._stalled_since
