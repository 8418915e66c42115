"""Durations as people write them: `90s`, `5m`, `1h30m`, `7d`."""

from __future__ import annotations

import math
import re
from datetime import UTC, datetime, timedelta

from buquet.errors import InvalidOptions, in_seconds

Duration = float | timedelta
"""Seconds or a timedelta. Every argument that is a duration takes both."""

_UNITS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400, "w": 604800}
_PLAIN = re.compile(r"\d+(?:\.\d+)?", re.ASCII)
_PART = re.compile(rf"({_PLAIN.pattern})\s*(ms|[smhdw])", re.ASCII)
_WHOLE = re.compile(rf"(?:{_PART.pattern}\s*)+", re.ASCII)

LIKE_A_TIMESTAMP = re.compile(r"1[5-9]\d{8}(?:\d{3})?")
LIKE_A_TIME = re.compile(
    r"(?:19|20)\d\d(?:0[1-9]|1[0-2])(?:0[1-9]|[12]\d|3[01])(?:\d\d){0,3}|"
    + LIKE_A_TIMESTAMP.pattern
)
"""Digits that are more likely a date or a Unix timestamp than a number of seconds."""

_LONGEST = 1000
"""Matching a longer string would take much memory."""


def parse_duration(text: str) -> timedelta:
    """Read a duration: numbers with units `ms s m h d w`, or a plain number of seconds.

    Raises:
        InvalidOptions: if it is not a duration, e.g. empty, negative, or in months.

    >>> parse_duration("1h30m")
    datetime.timedelta(seconds=5400)
    """
    given = text.strip()
    if LIKE_A_TIME.fullmatch(given):
        raise InvalidOptions(
            f"{text!r} is ambiguous: it looks like a time, but a duration is needed. "
            f"Write e.g. 7d, or {given}s for seconds."
        )
    if _PLAIN.fullmatch(given):
        return seconds(float(given), what="the duration")
    if len(given) > _LONGEST or not _WHOLE.fullmatch(given):
        raise InvalidOptions(f"{text!r} is not a duration. Write e.g. 90s, 5m, 1h30m, 7d or 500ms.")
    total = sum(float(number) * _UNITS[unit] for number, unit in _PART.findall(given))
    return seconds(total, what="the duration")


def seconds(given: Duration, *, what: str) -> timedelta:
    """Return seconds or a timedelta as a timedelta, or name the value that is neither.

    Raises:
        InvalidOptions: if it is not a number, not finite, or too large.
    """
    if isinstance(given, timedelta):
        return given
    number = in_seconds(given)
    if isinstance(number, bool) or not isinstance(number, int | float):
        raise InvalidOptions(f"{what} must be a number of seconds or a timedelta, not {given!r}.")
    try:
        if not math.isfinite(number):
            raise InvalidOptions(f"{what} must be finite, not {number!r}.")
        return timedelta(seconds=number)
    except OverflowError as error:
        raise InvalidOptions(f"{what} is too long: at most {timedelta.max.days:,} days.") from error


def count_seconds(number: float) -> str:
    """Write a number of seconds for people.

    >>> count_seconds(1), count_seconds(0.2)
    ('1 second', '0.2 seconds')
    """
    return f"{number:g} second{'' if number == 1 else 's'}"


def later(moment: datetime, span: timedelta, *, what: str) -> datetime:
    """Return the time that is `span` after another, or name the value that leads too far.

    Raises:
        InvalidOptions: if it is beyond the year 9999.
    """
    try:
        return moment + span
    except OverflowError as error:
        raise InvalidOptions(f"{what} is too long: it ends after the year 9999.") from error


def earlier(moment: datetime, span: timedelta) -> datetime:
    """Return the time that is `span` before another, or the first there is if that is too long."""
    try:
        return moment - span
    except OverflowError:
        return datetime.min.replace(tzinfo=UTC)


def format_duration(span: timedelta) -> str:
    """Write a duration for people, with its two largest units.

    >>> format_duration(timedelta(hours=2, minutes=30, seconds=59))
    '2h 30m'
    """
    left = abs(span.total_seconds())
    if left < 1:
        return f"{int(left * 1000)}ms"
    left = int(left)
    parts: list[str] = []
    for unit in ("d", "h", "m", "s"):
        count, left = divmod(left, int(_UNITS[unit]))
        if count or parts:
            parts.append(f"{count}{unit}")
    return " ".join(part for part in parts[:2] if part[0] != "0")
