"""The options that several commands share, and the parsers of their values."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Annotated, Any, TypeVar

import typer

from buquet.cli.output import show
from buquet.core import times
from buquet.core.model import TaskStatus
from buquet.core.transitions import NOTE_LIMIT
from buquet.errors import InvalidOptions
from buquet.process.loading import EXAMPLE
from buquet.process.logs import LogFormat

_Choice = TypeVar("_Choice", bound=StrEnum)
_Value = TypeVar("_Value")


def _for_typer(parse: Callable[[str], _Value]) -> Callable[[str], _Value]:
    """Make a parser raise `BadParameter`, to which typer adds the option's name."""

    def parse_text(text: str) -> _Value:
        try:
            return parse(text)
        except InvalidOptions as error:
            raise typer.BadParameter(str(error)) from error

    return parse_text


parse_moment = _for_typer(times.parse_time)
parse_span = _for_typer(times.parse_duration)


@_for_typer
def parse_past(text: str) -> datetime | timedelta:
    """Parse a time, or how long ago it was."""
    if re.fullmatch(r"20\d\d(0[1-9]|1[0-2])?", text):
        show.warn(f"Reading {text} as {text} seconds ago. For a date, write e.g. {text[:4]}-01-01.")
    return times.parse_past(text)


def parse_names(text: str) -> str:
    """Check a comma-separated list. An empty one usually comes from an unset shell variable."""
    if not text.replace(",", "").strip():
        raise typer.BadParameter("it needs at least one name")
    return text


def parse_reason(text: str) -> str:
    """Check that a reason fits in a task's history."""
    if len(text) > NOTE_LIMIT:
        raise typer.BadParameter(f"it has {len(text):,} characters; the limit is {NOTE_LIMIT:,}")
    return text


def integer(low: int, high: int) -> Callable[[str | int], int]:
    """Return a parser for integers from `low` to `high`."""

    def parse(given: str | int) -> int:  # a default comes as a number
        text = str(given).strip()
        with suppress(ValueError):
            if low <= (number := int(text)) <= high:
                return number
        raise typer.BadParameter(f"{text[:40]!r} is not an integer from {low:,} to {high:,}")

    return parse


def one_of(choices: type[_Choice]) -> Callable[[str], _Choice]:
    """Return a parser for the values of an enum."""

    def parse(text: str) -> _Choice:
        try:
            return choices(text.strip().lower())
        except ValueError as error:
            known = ", ".join(choices)
            raise typer.BadParameter(f"{text!r} is not one of {known}") from error

    return parse


def parse_status(text: str) -> TaskStatus:
    """Parse a single status."""
    if "," in text:
        raise typer.BadParameter(f"{text!r} is more than one status. Repeat the option for each")
    return one_of(TaskStatus)(text)


def duration(what: str) -> Any:
    """Return an option that takes a duration."""
    return typer.Option(parser=parse_span, metavar="DURATION", help=what)


def time(what: str) -> Any:
    """Return an option that takes a time."""
    return typer.Option(parser=parse_moment, metavar="TIME", help=what)


def split_names(given: str | Iterable[str] | None) -> tuple[str, ...] | None:
    """Split the values of a repeatable, comma-separated option; None if it is not given.

    >>> split_names(["mail,video", "sms"])
    ('mail', 'video', 'sms')
    """
    if given is None:
        return None
    text = given if isinstance(given, str) else ",".join(given)
    return tuple(dict.fromkeys(name for each in text.split(",") if (name := each.strip())))


_IDS = "Ids, or at least their first 4 digits; - reads them from stdin."

TaskId = Annotated[
    str,
    typer.Argument(metavar="ID", help="The id of a task, or at least its first 4 digits."),
]
WorkerTarget = Annotated[
    str | None,
    typer.Argument(
        metavar="[MODULE:ATTR]",
        help=f"The module and the variable that holds the Worker, e.g. {EXAMPLE}. "
        " [default: app in the configuration file]",
    ),
]
LogFormatOption = Annotated[
    LogFormat | None,
    typer.Option(
        "--log-format",
        parser=one_of(LogFormat),
        metavar="text|json",
        help="How to log.  [default: text, unless your module sets up logging]",
    ),
]
DryRun = Annotated[
    bool, typer.Option("--dry-run", help="Change nothing, and show what would be done.")
]
TaskIds = Annotated[list[str], typer.Argument(metavar="ID...", help=_IDS)]
AnyTaskIds = Annotated[list[str] | None, typer.Argument(metavar="[ID...]", help=_IDS)]
Ttl = Annotated[
    timedelta | None,
    duration("The deadline, counted from when it is due: 90s, 1h30m, 7d."),
]
NewTtl = Annotated[timedelta | None, duration("A new deadline, counted from now: 90s, 1h30m, 7d.")]
ExpiresAt = Annotated[datetime | None, time("The deadline as a time: start before it, or never.")]
Delay = Annotated[timedelta | None, duration("How long to wait before the task may start.")]
ScheduleAt = Annotated[datetime | None, time("The earliest time at which the task may start.")]
NewType = Annotated[
    str,
    typer.Option("--type", "-t", metavar="TYPE", help="The task type, which selects the handler."),
]
Input = Annotated[
    str,
    typer.Option("--input", "-i", metavar="JSON", help="The input: JSON, - for stdin, or @file."),
]
Priority = Annotated[
    int,
    typer.Option(
        parser=integer(-100, 100), metavar="N", help="From -100 to 100; higher runs first."
    ),
]
MaxRetries = Annotated[
    int,
    typer.Option(
        parser=integer(0, 1_000_000), metavar="N", help="How many times to retry a failed attempt."
    ),
]
Timeout = Annotated[timedelta | None, duration("How long one attempt may run. Not the deadline.")]
Statuses = Annotated[
    list[TaskStatus] | None,
    typer.Option(
        "--status",
        "-s",
        parser=parse_status,
        metavar="STATUS",
        help=f"Only tasks that are {', '.join(TaskStatus)}. Repeat it for several.",
    ),
]
MetricsPort = Annotated[
    int | None,
    typer.Option(
        parser=integer(0, 65535), metavar="PORT", help="Serve metrics for Prometheus on this port."
    ),
]
MetricsHost = Annotated[
    str,
    typer.Option(metavar="ADDRESS", help="Where to serve them; 0.0.0.0 for other machines."),
]
DependsOn = Annotated[
    list[str] | None,
    typer.Option(metavar="ID", help="Wait for this task. Repeatable; - reads ids from stdin."),
]
QueueNames = Annotated[
    list[str] | None,
    typer.Option(
        "--queue-name", parser=parse_names, metavar="NAME,...", help="Only these named queues."
    ),
]
