"""`RetryPolicy`: the wait between two attempts."""

import sys
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any, cast

from attrs import field, frozen

from buquet.errors import ConfigurationError, in_seconds
from buquet.pickles import public

MAX_WAIT_SECONDS = 366 * 86400
"""The longest wait that a retry policy may have: a year."""

_DEFAULT_MAX_SECONDS = timedelta(hours=1).total_seconds()
"""Its identity tells it from an hour that the caller gave, also after `evolve`. It is computed,
since Python may share equal literals."""


def _number_validator(is_allowed: Callable[[float], bool], allowed: str) -> Any:
    """Return an attrs validator that accepts the numbers for which `is_allowed` is true."""

    def check(_: object, attribute: Any, value: Any) -> None:
        is_number = isinstance(value, int | float) and not isinstance(value, bool)
        if not is_number or not is_allowed(value):
            raise ConfigurationError(
                f"RetryPolicy({attribute.name}=…) must be a number {allowed}, not {value!r}."
            )

    return check


def _to_seconds(span: float | timedelta) -> float:
    return cast(float, in_seconds(span))


_check_wait = _number_validator(
    lambda seconds: 0 < seconds <= MAX_WAIT_SECONDS, "above 0 and at most a year"
)
_check_factor = _number_validator(lambda factor: 1 <= factor <= sys.float_info.max, "of at least 1")
_check_fraction = _number_validator(lambda part: 0 <= part <= 1, "from 0 to 1")


@public
@frozen
class RetryPolicy:
    """How long to wait before each retry, using exponential backoff with a cap and jitter."""

    initial_seconds: float = field(default=1.0, converter=_to_seconds, validator=_check_wait)
    """The wait before the first retry."""
    factor: float = field(default=2.0, validator=_check_factor)
    """The factor by which the wait grows with each retry."""
    max_seconds: float = field(
        default=_DEFAULT_MAX_SECONDS, converter=_to_seconds, validator=_check_wait
    )
    """The longest wait. Defaults to an hour, or to `initial_seconds` if that is longer."""
    jitter: float = field(default=0.5, validator=_check_fraction)
    """The fraction of each wait that is random, from 0 to 1. The default of 0.5 shortens each wait
    by up to half."""

    extra: Mapping[str, Any] = field(factory=dict, kw_only=True, repr=False)
    """Stored fields that this version of buquet does not know. They are written back unchanged."""

    def __attrs_post_init__(self) -> None:
        if self.max_seconds is _DEFAULT_MAX_SECONDS and self.initial_seconds > self.max_seconds:
            object.__setattr__(self, "max_seconds", float(self.initial_seconds))

    def delay_seconds(self, retry: int, chance: float) -> float:
        """Return the seconds to wait before retry number `retry`, counted from 1.

        `chance` is a random number in [0, 1), for the jitter. A very high `retry` would overflow
        the exponential, but the wait has reached `max_seconds` long before.
        """
        try:
            grown = self.initial_seconds * float(self.factor) ** max(retry - 1, 0)
        except OverflowError:
            grown = self.max_seconds
        return min(grown, self.max_seconds) * (1 - self.jitter * chance)
