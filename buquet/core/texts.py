"""Formats times, durations and numbers for people, and escapes control characters."""

import json
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from itertools import accumulate
from typing import Any

from buquet.core.calls import CELERY_PREFIX, describe_type, queue_in_type, without_queue
from buquet.core.records import ALL_TASK_TYPES
from buquet.core.times import format_duration

_UNIT_SECONDS = (86400, 3600, 60, 1)


def clean(value: Any) -> str:
    r"""Escape the characters that could move a cursor, ring a bell or reverse the text.

    >>> clean("a\x1b[2Jb")
    'a\\x1b[2Jb'
    """
    text = str(value)
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() else char.encode("unicode_escape").decode() for char in text
    )


def absolute(moment: datetime) -> str:
    """Format a time in UTC, to the second.

    >>> absolute(datetime(2026, 12, 24, 17, tzinfo=UTC))
    '2026-12-24T17:00:00Z'
    """
    return moment.astimezone(UTC).isoformat(timespec="seconds").replace("+00:00", "Z")


def relative(moment: datetime, now: datetime, *, units: int = 2) -> str:
    """Format a time as its distance from `now`.

    >>> noon = datetime(2026, 12, 24, 12, tzinfo=UTC)
    >>> relative(noon + timedelta(hours=2.5), noon), relative(noon, noon + timedelta(minutes=3))
    ('in 2h 30m', '3m ago')
    """
    seconds = round((moment - now).total_seconds())
    if seconds == 0:
        return "now"
    # To the nearest of the smallest unit shown: what is 2h 59m away should not read "in 2h".
    shown_units = [unit for unit in _UNIT_SECONDS if unit <= abs(seconds)][:units]
    step = shown_units[-1]
    rounded = (abs(seconds) + (step - 1) // 2) // step * step
    span = format_duration(timedelta(seconds=rounded))
    return f"in {span}" if seconds > 0 else f"{span} ago"


def when(moment: datetime, now: datetime) -> str:
    """Format a time both in UTC and as its distance from `now`.

    >>> noon = datetime(2026, 12, 24, 12, tzinfo=UTC)
    >>> when(noon, noon - timedelta(days=1))
    '2026-12-24T12:00:00Z (in 1d)'
    """
    return f"{absolute(moment)} ({relative(moment, now)})"


def pauses(names: Iterable[str], ends: Mapping[str, datetime], now: datetime) -> str:
    """Name pauses, each with its end if it has one."""
    descriptions = []
    for name in names:
        subject = "everything" if name == ALL_TASK_TYPES else clean(name)
        until = f" until {when(ends[name], now)}" if name in ends else ""
        descriptions.append(subject + until)
    return ", ".join(descriptions)


def attempt(number: int, max_retries: int) -> str:
    """Return the number of an attempt, such as `2 of 4`."""
    return f"{number} of {max_retries + 1}"


def payload(value: Any) -> str:
    """Format an input or output as JSON, without escaping non-ASCII characters.

    >>> payload({"to": "Zoë"})
    '{"to": "Zoë"}'
    """
    return json.dumps(value, ensure_ascii=False)


def count(number: int, noun: str, plural: str | None = None) -> str:
    """Format a number with its noun in the singular or plural.

    >>> count(1, "task"), count(2000, "task"), count(2, "batch", "batches")
    ('1 task', '2,000 tasks', '2 batches')
    """
    if number != 1:
        noun = plural or f"{noun}s"
    return f"{number:,} {noun}"


def some(names: Sequence[str], width: int = 160) -> str:
    """Join as many names as fit in `width` characters, and count the rest.

    >>> some(["resize", "send", "sync"]), some(["resize", "send", "sync"], 10)
    ('resize, send, sync', 'resize and 2 more')
    """
    fitting = sum(end - 2 <= width for end in accumulate(len(name) + 2 for name in names))
    shown = names[: max(fitting, 1)]
    text = ", ".join(shown)
    if more := len(names) - len(shown):
        text += f" and {more:,} more"
    return text


def task_types(names: Sequence[str]) -> str:
    """Join the names of task types, or return only their number if the list is too long.

    A type counts once, in however many queues it is served. Celery's own tasks don't count.

    >>> task_types(["add", "add:::mail", "render:::gpu", "celery.map"])
    'add, render in queue gpu'
    """
    served = set(names)
    own = [name for name in names if not name.startswith(CELERY_PREFIX)] or names
    shown = [name for name in own if not (queue_in_type(name) and without_queue(name) in served)]
    every = ", ".join(map(describe_type, shown)) or "nothing"
    return every if len(every) <= 200 else count(len(set(map(without_queue, shown))), "task type")
