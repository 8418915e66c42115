"""Declarations of concurrency limits and rates."""

import hashlib
import json
import re
from collections.abc import Callable
from typing import Any

from attrs import field, frozen

from buquet.errors import InvalidOptions
from buquet.handlers.per import Per, as_text, is_missing, require_arguments, value_of
from buquet.pickles import public

_RATE_PATTERN = re.compile(r"(\d{1,9})/([1-9]\d{0,5})?([smhd])", re.ASCII)
_UNIT_SECONDS = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}

MAX_KIND_CHARS_IN_KEY = 128


@frozen
class Rate:
    """The most tasks that may start within a number of seconds."""

    count: int
    seconds: float


def parse_rate(text: Any) -> Rate:
    """Parse a rate such as `10/m` or `100/15m`, or raise `InvalidOptions`."""
    match = _RATE_PATTERN.fullmatch(text.strip()) if isinstance(text, str) else None
    if match is None or int(match[1]) == 0:
        raise InvalidOptions(f"{text!r} is not a rate. Write e.g. 5/s, 10/m, 100/15m or 1000/d.")
    return Rate(int(match[1]), int(match[2] or 1) * _UNIT_SECONDS[match[3]])


@public
@frozen
class Limit:
    """A concurrency or rate limit that applies across all workers.

    Raises:
        InvalidOptions: if you set neither `concurrency` nor `rate`, or an argument is invalid.
    """

    name: str
    """The limit's name. Task types that use the same name share the limit."""
    concurrency: int | None = field(default=None, kw_only=True)
    """How many tasks may run at the same time."""
    rate: str | None = field(default=None, kw_only=True)
    """How many tasks may start per unit of time, such as `25/s`, `10/m`, `100/15m` or `1000/d`. The
    starts are evenly spaced."""
    per: str | Callable[..., object] | None = field(default=None, kw_only=True)
    """Applies the limit separately to each value, such as each customer. Pass the name of a task
    argument, or a function that takes task arguments by name and returns the value. For a handler
    declared with `Worker.task`, pass a field of the input or a function of the input.

    The value may be a string, number, id, date, enum member, None, or a tuple of these. `17` and
    `"17"` count as the same value.

    A task may lack the value if it comes from a schedule, or from a producer that hasn't imported
    the function. All such tasks are counted together.
    """

    def __attrs_post_init__(self) -> None:
        """Refuse arguments that would otherwise fail only in a worker."""
        name = self.name
        number = self.concurrency
        if not (
            isinstance(name, str) and 0 < len(name) <= MAX_KIND_CHARS_IN_KEY and name.isprintable()
        ):
            raise InvalidOptions(
                f"The name of a Limit must be a string of 1 to {MAX_KIND_CHARS_IN_KEY} printable "
                f"characters, not {name!r}."
            )
        if number is not None and (type(number) is not int or not 1 <= number <= 1_000_000):
            raise InvalidOptions(
                f"Limit {name!r}: concurrency must be an int from 1 to 1,000,000, not {number!r}."
            )
        if not self.spacing and number is None:
            raise InvalidOptions(f"Limit {name!r} limits nothing. Pass concurrency, rate or both.")
        if self.spacing > 86400:  # after that, a prune deletes the record of the last start
            raise InvalidOptions(f"Limit {name!r}: the slowest rate is 1/d, not {self.rate!r}.")
        if not (self.per is None or isinstance(self.per, str) or callable(self.per)):
            raise InvalidOptions(
                f"Limit {name!r}: per must be the name of an argument, or a function of the "
                f"arguments, not {self.per!r}."
            )

    @property
    def spacing(self) -> float:
        """The seconds between two starts; 0 without a rate."""
        rate = None if self.rate is None else parse_rate(self.rate)
        return rate.seconds / rate.count if rate else 0.0


@frozen
class LimitKey:
    """A limit together with one value of its `per`. Tasks with equal keys are counted together."""

    limit: Limit = field(hash=False)
    value: str = ""

    @property
    def key(self) -> str:
        """A hash of the limit's name and `per` value, used in its record's key and in entries."""
        return hashlib.sha256(json.dumps([self.limit.name, self.value]).encode()).hexdigest()[:16]


def check_limit(limit: object, function: Callable[..., Any] | None) -> None:
    """Raise `InvalidOptions` unless `limit` is a `Limit` whose `per` fits the function."""
    if limit is None:
        return
    if not isinstance(limit, Limit):
        raise InvalidOptions(f"limit must be a Limit(name, concurrency=…, rate=…), not {limit!r}.")
    if limit.per is not None and function is not None:
        require_arguments(limit.per, function, f"Limit {limit.name!r} is per")


def limit_key_for(limit: Limit, per: Per, given: Any, *, by_name: bool) -> LimitKey:
    """Return `limit` together with a task's value of `per`, or raise `InvalidOptions`.

    `given` is the task's arguments if `by_name` is true, and otherwise its whole input.
    """
    if is_missing(per, given):
        raise InvalidOptions(f"Limit {limit.name!r} is per {per!r}, but this task has no {per!r}.")
    try:
        return LimitKey(limit, as_text(value_of(per, given, by_name=by_name), "per"))
    except Exception as error:
        raise InvalidOptions(
            f"Limit {limit.name!r} has no key for this task: {error!r}."
        ) from error
