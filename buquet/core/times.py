"""Parses times as people write them. What is ambiguous is refused."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import datetime, timedelta

from buquet.core.durations import LIKE_A_TIME, parse_duration
from buquet.core.moments import moment
from buquet.errors import InvalidOptions

# Stricter than `fromisoformat`, which takes any character for the T, even a digit or the sign of an
# offset, and reads 17.30 as a fraction of a second past 17:00.
_ISO = re.compile(
    r"(?P<date>\d{4}-?(?:\d\d-?\d\d|W\d\d(?:-?\d)?))"
    r"(?:(?:[^\d+-]|-(?!\d\d(?::?\d\d)?$))"
    r"(?P<time>\d\d(?::?\d\d(?::?\d\d(?:[.,]\d+)?)?)?)"
    r" ?(?:(?P<utc>Z|UTC|GMT)|(?P<offset>[+-][\d:]+))?)?",
    re.ASCII,
)
_TIMESTAMP = re.compile(r"\d{10,}(?:\.\d+)?", re.ASCII)


def parse_time(text: str) -> datetime:
    """Parse a time in ISO 8601. One without a zone is local time.

    Raises:
        InvalidOptions: if it is anything else.
    """
    if found := _ISO.fullmatch(text.strip().upper()):
        offset = "Z" if found["utc"] else found["offset"] or ""
        with suppress(ValueError):
            return moment(
                datetime.fromisoformat(f"{found['date']}T{found['time'] or '00'}{offset}")
            )
    hint = " Unix timestamps are not accepted." if _TIMESTAMP.fullmatch(text.strip()) else ""
    raise InvalidOptions(
        f"{text!r} is not a time.{hint} Write e.g. 2026-12-24T17:00:00Z, 2026-12-24T17:00+01:00, "
        "or 2026-12-24T17:00 for local time."
    )


def parse_past(text: str) -> datetime | timedelta:
    """Parse a time, or how long ago it was.

    Raises:
        InvalidOptions: if it is neither, or could be both.
    """
    advice = "Write e.g. 2026-12-24T17:00:00Z, or 2h for two hours ago."
    if LIKE_A_TIME.fullmatch(text.strip()) or _TIMESTAMP.fullmatch(text.strip()):
        raise InvalidOptions(f"{text!r} is ambiguous: a time, or seconds ago? {advice}")
    for parse in (parse_duration, parse_time):
        with suppress(InvalidOptions):
            return parse(text)
    raise InvalidOptions(f"{text!r} is neither a time nor a duration. {advice}")
