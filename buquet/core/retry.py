"""`RetryPolicy`: the wait between two attempts."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from typing import Any

from attrs import Attribute, field, frozen

from buquet.errors import (
    ConfigurationError,
)

LONGEST_WAIT = 366 * 86400
"""No retry policy waits longer, in seconds."""


def _number(default: float, is_allowed: Callable[[float], bool], allowed: str) -> Any:
    """Make a field of a `RetryPolicy` that takes only some numbers."""

    def check(_: object, attribute: Attribute[float], value: Any) -> None:
        is_number = isinstance(value, int | float) and not isinstance(value, bool)
        if not is_number or not is_allowed(value):
            raise ConfigurationError(
                f"RetryPolicy({attribute.name}=…) must be a number {allowed}, not {value!r}."
            )

    return field(default=default, validator=check)


def _is_wait(seconds: float) -> bool:
    return 0 < seconds <= LONGEST_WAIT


@frozen
class RetryPolicy:
    """How long to wait before a retry: exponential backoff, capped, with jitter."""

    initial_seconds: float = _number(1.0, _is_wait, "above 0 and at most a year")
    """The wait before the first retry."""
    factor: float = _number(2.0, lambda factor: 1 <= factor <= sys.float_info.max, "of at least 1")
    """By which factor each wait is longer than the previous one."""
    max_seconds: float = _number(3600.0, _is_wait, "above 0 and at most a year")
    """No wait is longer than this."""
    jitter: float = _number(0.5, lambda part: 0 <= part <= 1, "from 0 to 1")
    """The fraction of a wait that is random: 0 for none of it, 1 for all."""

    extra: Mapping[str, Any] = field(factory=dict, kw_only=True, repr=False)
    """Fields of a newer version, kept as they came."""

    def delay_seconds(self, retry: int, chance: float) -> float:
        """Return the wait before the `retry`-th retry (from 1), with `chance` in [0, 1).

        Far retries would overflow the exponential, long after it has reached the cap.
        """
        try:
            grown = self.initial_seconds * float(self.factor) ** max(retry - 1, 0)
        except OverflowError:
            grown = self.max_seconds
        wait = min(grown, self.max_seconds)
        return wait * (1 - self.jitter * chance)
