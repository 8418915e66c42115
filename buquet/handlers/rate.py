"""How many tasks of a type may start in a period, as declared for it."""

from __future__ import annotations

import re
from typing import Any

from attrs import frozen

from buquet.errors import InvalidOptions

_RATE = re.compile(r"(\d{1,9})/([1-9]\d{0,5})?([smhd])", re.ASCII)
_PERIODS = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}


@frozen
class Rate:
    """How many tasks may start in how many seconds."""

    count: int
    seconds: float


def parse_rate(text: Any) -> Rate:
    """Read a rate such as `10/m` or `100/15m`: whole numbers, and one of s, m, h and d.

    Raises:
        InvalidOptions: if the text is not a rate.
    """
    match = _RATE.fullmatch(text.strip()) if isinstance(text, str) else None
    if match is None or int(match[1]) == 0:
        raise InvalidOptions(f"{text!r} is not a rate. Write e.g. 5/s, 10/m, 100/15m or 1000/d.")
    return Rate(int(match[1]), int(match[2] or 1) * _PERIODS[match[3]])
