"""The JSON form of standard scalar types, such as UUID and date."""

from __future__ import annotations

import re
import sys
from datetime import date, datetime, time, timedelta
from decimal import Context, Decimal
from functools import lru_cache
from pathlib import PurePath
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from buquet.values.problems import invalid

TYPES = (UUID, Decimal, PurePath, date, time, timedelta)

_MICROSECOND = timedelta(microseconds=1)
_EXACT = Context(prec=28)
"""A decimal context of our own. The application's may round, or read any text as NaN."""


@lru_cache(maxsize=1024)
def refined(kind: Any) -> Any:
    """Return the class of the values of a pydantic URL or date type; None for any other type."""
    if not any(each.__module__.startswith("pydantic") for each in getattr(kind, "__mro__", ())):
        return None
    named = re.fullmatch("(?:Aware|Naive|Past|Future)Date(time)?", kind.__name__)
    if named:
        return datetime if named[1] else date
    return kind if hasattr(kind, "unicode_string") else None


def is_lazy_text(value: Any) -> bool:
    """Return whether a value is a lazy string of Django, such as a translation."""
    promise = getattr(sys.modules.get("django.utils.functional"), "Promise", ())
    return isinstance(value, promise) and hasattr(value, "casefold")


def write(value: Any) -> str | float:
    """Return a value of one of the `TYPES` as JSON."""
    if isinstance(value, timedelta):
        exact = Decimal(value // _MICROSECOND).scaleb(-6, _EXACT)
        # A float has too few digits for the microseconds of centuries.
        return float(exact) if Decimal(str(float(exact))) == exact else str(exact)
    if isinstance(value, date | time):
        zone = getattr(getattr(value, "tzinfo", None), "key", None)
        return value.isoformat() + (f"[{zone}]" if zone else "")
    return str(value)


def read(value: Any, kind: Any) -> Any:
    """Return JSON as one of the `TYPES`, or raise `Misfit`."""
    kind = refined(kind) or kind
    try:
        if issubclass(kind, timedelta):
            return kind(microseconds=round(_seconds(value).scaleb(6, _EXACT)))
        if issubclass(kind, Decimal):
            return kind(Decimal(str(value), _EXACT))
        if isinstance(value, str):
            return _moment(value, kind) if issubclass(kind, date | time) else kind(value)
    except (ValueError, TypeError, ArithmeticError, LookupError, OSError):  # the last two: zones
        pass
    raise invalid(kind)


def zone_of(value: Any) -> object:
    """Identify a value's time zone: by its offset if that is fixed, or else by its name."""
    zone = getattr(value, "tzinfo", None)
    if zone is None:
        return None
    offset = zone.utcoffset(None)
    return (getattr(zone, "key", None) or zone) if offset is None else offset


def _seconds(value: Any) -> Decimal:
    return Decimal(str(value), _EXACT).quantize(Decimal("1e-6"), context=_EXACT)


def _moment(text: str, kind: Any) -> Any:
    text, _, name = text.partition("[")
    moment = kind.fromisoformat(text)
    if not name:
        return moment
    zone = ZoneInfo(name.removesuffix("]"))
    if moment.tzinfo is None or not isinstance(moment, datetime):
        return moment.replace(tzinfo=zone)
    for fold in (0, 1):  # the offset says which of two equal clock times is meant
        local = moment.replace(tzinfo=zone, fold=fold)
        if local.utcoffset() == moment.utcoffset():
            return local
    return moment.astimezone(zone)  # the zone's rules have changed
