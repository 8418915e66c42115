"""Tells a failover from a server that stays read-only, as some do when their disk is full."""

from collections.abc import Mapping
from typing import Any

FAILOVER_SECONDS = 10.0
"""How long a failover is expected to last, unless `give_up_after` is longer."""

FORGET_AFTER_SECONDS = 600.0
"""After this long without an error, the next error probably belongs to a new failover."""

# Not in the store or its pool, because a web app may open a new queue for each request.
_seconds_and_last_at: dict[object, tuple[float, float]] = {}


class ReadOnlyErrors:
    """Measures how long a database has refused this process's writes since one last succeeded."""

    def __init__(self, parameters: Mapping[str, Any]) -> None:
        self._database = frozenset(each for each in parameters.items() if each[0] != "password")

    def seconds(self, now: float) -> float:
        """Return how long the errors have lasted."""
        return self._recent(now)[0]

    def record(self, now: float) -> None:
        """Count an error."""
        seconds, last_at = self._recent(now)
        if now - last_at <= FAILOVER_SECONDS:  # a longer pause could hide the end of a failover
            seconds += now - last_at
        _seconds_and_last_at[self._database] = (seconds, now)

    def clear(self) -> None:
        """Forget the errors."""
        _seconds_and_last_at.pop(self._database, None)

    def _recent(self, now: float) -> tuple[float, float]:
        seconds, last_at = _seconds_and_last_at.get(self._database, (0.0, now))
        return (seconds, last_at) if now - last_at < FORGET_AFTER_SECONDS else (0.0, now)
