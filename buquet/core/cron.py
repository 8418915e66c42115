"""Parses and validates cron expressions and time zones."""

import re
from collections.abc import Iterator
from datetime import UTC, datetime, tzinfo
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, available_timezones

from attrs import frozen
from cronsim import CronSim, CronSimError

from buquet.errors import InvalidOptions

_NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}

_INTERVAL_ADVICE = "For a fixed interval, use every instead of cron."
_CRON_WITH_TZ_PREFIX = re.compile(r"""\s*(?:CRON_)?TZ=["']?([^\s"']+)["']?\s+(.*)""", re.DOTALL)


@frozen
class _CronField:
    """One of the five fields of a cron expression, with its valid numbers and names."""

    name: str
    values: range
    words: str = ""

    def number(self, word: str) -> int | None:
        """Return the value of a number or a short name such as `jan`; None if it is invalid."""
        numbers = {text: each for each in self.values for text in (str(each), f"{each:02}")}
        names = (each[:3] for each in self.words.split())
        return (numbers | dict(zip(names, self.values, strict=False))).get(word.lower())


_MONTHS = "january february march april may june july august september october november december"
_FIELDS = (
    _CronField("minute", range(60)),
    _CronField("hour", range(24)),
    _CronField("day-of-month", range(1, 32)),
    _CronField("month", range(1, 13), _MONTHS),
    _CronField("day-of-week", range(7), "sunday monday tuesday wednesday thursday friday saturday"),
)


def to_standard_cron(line: Any, timezone: Any) -> tuple[Any, Any]:
    """Rewrite a cron expression and time zone in standard syntax, in which a schedule stores them.

    For example, `monday` becomes `mon`, and a `TZ=` prefix becomes the time zone. Invalid values
    are returned unchanged, for `parse_cron` and `zone` to reject.

    Raises:
        InvalidOptions: if the line names another zone.
    """
    timezone = _zone_name(timezone)
    if not isinstance(line, str):
        return line, timezone
    if found := _CRON_WITH_TZ_PREFIX.fullmatch(line):
        if timezone not in ("UTC", found[1]):
            raise InvalidOptions(f"Got two time zones, {found[1]!r} and {timezone!r}. Remove one.")
        timezone = _zone_name(found[1])
        line = found[2]
    given = line.split()
    if len(given) == len(_FIELDS):
        plain = list(map(_normalize_field, _FIELDS, given, strict=True))
        if plain != given:
            line = " ".join(plain)
    return line, timezone


def has_zone_prefix(line: str) -> bool:
    """Return whether a cron expression names its time zone, as in `TZ=Asia/Tokyo 0 3 * * *`."""
    return bool(_CRON_WITH_TZ_PREFIX.fullmatch(line))


def _zone_name(given: Any) -> Any:
    name = str(given) if isinstance(given, tzinfo) else given
    return "UTC" if name in ("utc", "Z") else name


def _normalize_field(field: _CronField, text: str) -> str:
    if text == "?" and field.name.startswith("day"):
        return "*"
    for word in field.words.split():
        text = re.sub(rf"\b({word[:3]}){word[3:]}\b", r"\1", text, flags=re.IGNORECASE)
    return ",".join(map(partial(_expand_wrapping_range, field), text.split(",")))


def _expand_wrapping_range(field: _CronField, term: str) -> str:
    """List the values of a range that wraps around, such as 23-6."""
    if found := re.fullmatch(r"(\w+)-(\w+)(?:/([1-9]\d?))?", term):
        first, last = field.number(found[1]), field.number(found[2])
        if first is not None and last is not None and first > last:
            values = [*range(first, field.values.stop), *range(field.values.start, last + 1)]
            return ",".join(map(str, values[:: int(found[3] or 1)]))
    return term


def pitfall_warnings(line: str, timezone: str) -> Iterator[str]:
    """Yield warnings about a valid cron expression or time zone that is easy to misread."""
    for field, text in zip(_FIELDS, parse_cron(line).split(), strict=True):
        if any(_is_uneven_step(field, term) for term in text.split(",")):
            yield (
                f"{text} in the {field.name} field is not a fixed interval, because cron starts "
                f"counting again after {field.values[-1]}. {_INTERVAL_ADVICE}"
            )
    if timezone in ("EST", "MST"):
        yield f"{timezone} has no daylight saving time. For that, name a city: America/New_York."


def _is_uneven_step(field: _CronField, term: str) -> bool:
    """Return whether a term such as `*/45` or `MON/2` looks like a fixed interval, but isn't."""
    found = re.fullmatch(r"(\*|\w+)(?:-(\w+))?/(\d+)", term)
    if not found or len(field.values) % int(found[3]) == 0:
        return False
    if found[2] is None:
        return True
    # `field.number` doesn't know 7 for Sunday.
    first, last = (int(end) if end.isdecimal() else field.number(end) for end in found.group(1, 2))
    # A partial range, such as `MON-FRI/2`, shows that the gap is intended.
    return first is not None and last is not None and last - first + 1 >= len(field.values)


def parse_cron(text: str) -> str:
    """Return a cron line of five fields. Raise `InvalidOptions` if it is invalid or never due."""
    if not isinstance(text, str):
        raise InvalidOptions(
            f"{text!r} is not a cron expression. Pass a string such as '0 3 * * *'. "
            "For an interval, write every=timedelta(…)."
        )
    line = _NICKNAMES.get(text.strip().lower(), text.strip())
    if len(line.split()) != 5:
        raise InvalidOptions(
            f"{text!r} is not a cron expression. Write five fields: minute, hour, day of month, "
            "month, day of week, such as '0 3 * * *'; or a shorthand such as @daily. "
            f"{_line_advice(line)}"
        )
    try:
        CronSim(line, datetime(2000, 1, 1, tzinfo=UTC))
    except CronSimError as error:
        problem = str(error).lower()
        raise InvalidOptions(
            f"{text!r} is not a cron expression: {problem}.{_field_advice(problem)}"
        ) from error
    return line


def zone(name: str) -> tzinfo:
    """Return a time zone by its name, such as `Europe/Berlin`, or raise `InvalidOptions`."""
    if name == "UTC":
        return UTC
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError, TypeError) as error:
        raise InvalidOptions(
            f"There is no time zone {name!r} on this machine. {_zone_advice(str(name))}"
        ) from error


def _line_advice(line: str) -> str:
    if found := re.fullmatch(r"([01]?\d|2[0-3]):([0-5]\d)", line):
        return f"For every day at {line}, write '{int(found[2])} {int(found[1])} * * *'."
    if len(line.split()) > len(_FIELDS):
        return "Omit seconds, the year and any command, and pass a zone as timezone."
    return _INTERVAL_ADVICE


def _field_advice(problem: str) -> str:
    field = next((each for each in _FIELDS if problem == f"bad {each.name}"), None)
    if field is None:
        return ""
    names = f" or names such as {field.words[:3].upper()}" if field.words else ""
    days = " The day must exist in the month; L is the last." if field is _FIELDS[2] else ""
    return (
        f" Write numbers from {field.values[0]} to {field.values[-1]}{names}, as in 1,3 or 1-5, or "
        f"* for all.{days}"
    )


def _zone_advice(name: str) -> str:
    known = available_timezones()
    if not known:
        return "Install the tzdata package."
    ending = f"/{name.strip().lower().replace(' ', '_')}"
    if close := [each for each in known if f"/{each.lower()}".endswith(ending)]:
        return f"Did you mean {min(close)}?"
    advice = "Write a name such as Europe/Berlin or America/New_York"
    if offset := re.fullmatch(r"(?:UTC|GMT)? ?([+-]\d\d?)(?::?00)?", name.upper()):
        return f"{advice}, or Etc/GMT{-int(offset[1]):+} (with the sign reversed) for this offset."
    return f"{advice}."
