"""Datetimes as stored values have them: in UTC, and written as RFC 3339."""

from __future__ import annotations

from datetime import UTC, datetime
from functools import lru_cache
from typing import Any

from attrs import Attribute, asdict

from buquet.errors import (
    InvalidOptions,
)


def aware(_: object, attribute: Attribute[Any], value: Any) -> None:
    """Refuse a datetime without a zone, as a validator of attrs."""
    if value is not None and value.tzinfo is None:
        raise ValueError(f"{attribute.name} must be an aware datetime, not {value!r}.")


def moment(value: Any, name: str = "now") -> datetime:
    """Return a datetime in UTC; one without a zone is local time, as Python has it.

    Raises:
        InvalidOptions: if it is no datetime, or has no counterpart in UTC.
    """
    if not isinstance(value, datetime):
        hint = " Use datetime.fromisoformat()." if isinstance(value, str) else ""
        raise InvalidOptions(f"{name} must be a datetime, not {value!r}.{hint}")
    if value.tzinfo is UTC:
        return value
    try:
        if value.tzinfo is not None:
            return value.astimezone(UTC)
        # Not by astimezone(): of a time that the clocks skip in spring, that makes one an hour
        # before it.
        second = datetime.fromtimestamp(value.replace(microsecond=0).timestamp(), UTC)
        return second.replace(microsecond=value.microsecond)
    except (OverflowError, ValueError, OSError) as error:
        raise InvalidOptions(f"{name}={value!r} can't be converted to UTC.") from error


def json_values(value: Any, *but: str) -> dict[str, Any]:
    """Return the fields of an attrs value as JSON values, without `extra` and those named."""
    return asdict(
        value,
        filter=lambda attribute, _: attribute.name not in ("extra", *but),
        value_serializer=lambda _, __, each: rfc3339(each) if isinstance(each, datetime) else each,
    )


@lru_cache(maxsize=256)
def rfc3339(moment: datetime) -> str:
    """Format a moment as in the store: in UTC, with microseconds."""
    return moment.isoformat(timespec="microseconds").replace("+00:00", "Z")
