"""The JSON form of standard scalar types, such as UUID and date."""

from __future__ import annotations

import sys
from base64 import b64decode, b64encode
from collections.abc import Collection
from datetime import date, datetime, time, timedelta
from decimal import Context, Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from buquet.core import payload, times
from buquet.core.typed_text import TypedText, type_codes
from buquet.values import hints

TYPE_BY_CODE = {1: UUID, 2: datetime, 3: date, 4: time, 5: Decimal, 6: bytes}
"""The types that need no annotation, by their stored codes. A datetime is also a date, so it must
come first."""

TYPES_WITHOUT_ANNOTATION = tuple(TYPE_BY_CODE.values())

_DECIMAL_CONTEXT = Context(prec=28)
"""The `decimal` context for conversions. The application's own context is not used, since it may
round values, or parse invalid text as NaN."""


def is_lazy_text(value: Any) -> bool:
    """Return whether a value is a lazy string of Django, such as a translation."""
    promise = getattr(sys.modules.get("django.utils.functional"), "Promise", ())
    return isinstance(value, promise) and hasattr(value, "casefold")


def evaluate_lazy_text(value: Any) -> Any:
    """Return a lazy string as a `str`, and any other value unchanged."""
    return str(value) if is_lazy_text(value) else value


def write(value: Any) -> str | float:
    """Return bytes, or a value of one of the `hints.SCALARS`, as JSON."""
    if isinstance(value, bytes):
        return b64encode(value).decode()
    if isinstance(value, timedelta):
        span = times.seconds(value, what="A duration")
        exact = Decimal(span // timedelta.resolution).scaleb(-6, _DECIMAL_CONTEXT)
        # A float has too few digits for the microseconds of centuries.
        return float(exact) if Decimal(str(float(exact))) == exact else str(exact)
    if isinstance(value, date | time):
        zone = getattr(getattr(value, "tzinfo", None), "key", None)
        return value.isoformat() + (f"[{zone}]" if zone else "")
    return str(value)


def read(value: Any, kind: Any) -> Any:
    """Return JSON as one of the `hints.SCALARS`, or raise `Misfit`."""
    kind = hints.pydantic_scalar_class(kind) or kind
    try:
        if issubclass(kind, timedelta):
            seconds = Decimal(str(value), _DECIMAL_CONTEXT).quantize(
                Decimal("1e-6"), context=_DECIMAL_CONTEXT
            )
            return kind(microseconds=round(seconds.scaleb(6, _DECIMAL_CONTEXT)))
        if issubclass(kind, Decimal):
            return kind(Decimal(str(value), _DECIMAL_CONTEXT))
        if isinstance(value, str):
            return _parse_time(value, kind) if issubclass(kind, date | time) else kind(value)
    except ZoneInfoNotFoundError:
        name = value.partition("[")[2].removesuffix("]")
        reason = f"is not a valid {kind.__name__} here: there is no time zone {name!r}"
        raise hints.Misfit("", f"{reason}. Upgrade the tzdata package") from None
    except (ValueError, TypeError, ArithmeticError, LookupError, OSError):  # the last two: zones
        pass
    raise hints.invalid_value(kind)


def recorded_types(value: Any) -> set[type]:
    """Return the types for which the `TypedText` in a payload stands."""
    codes = set(type_codes(value))
    return {kind for code, kind in TYPE_BY_CODE.items() if code in codes}


def unmark(value: Any, kinds: Collection[type]) -> Any:
    """Return a copy of a payload in which the `TypedText` for these types is plain text."""

    def convert(part: Any) -> Any:
        is_kept = type(part) is TypedText and TYPE_BY_CODE.get(part.type_code) not in kinds
        return part if is_kept else payload.copy(part)

    return payload.copy(value, convert)


def restore_marked(value: Any) -> Any:
    """Return the value that a `TypedText` stands for, and any other scalar as plain JSON."""
    if type(value) is not TypedText:
        return payload.copy(value)
    kind = TYPE_BY_CODE[value.type_code]
    return b64decode(value) if kind is bytes else read(value, kind)


def zone_of(value: Any) -> object:
    """Identify a value's time zone: by its offset if that is fixed, or else by its name."""
    zone = getattr(value, "tzinfo", None)
    if zone is None:
        return None
    offset = zone.utcoffset(None)
    return (getattr(zone, "key", None) or zone) if offset is None else offset


def _parse_time(text: str, kind: Any) -> Any:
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
