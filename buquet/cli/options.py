"""The options that several commands share."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Annotated, Any

import typer

from buquet.cli.parsers import (
    one_of,
    parse_moment,
    parse_names,
    parse_span,
    parse_status,
    whole,
)
from buquet.core.model import TaskStatus
from buquet.process.loading import EXAMPLE
from buquet.process.logs import LogFormat


def duration(what: str) -> Any:
    """Return an option that takes a duration."""
    return typer.Option(parser=parse_span, metavar="DURATION", help=what)


def time(what: str) -> Any:
    """Return an option that takes a time."""
    return typer.Option(parser=parse_moment, metavar="TIME", help=what)


def listed(given: str | Iterable[str] | None) -> tuple[str, ...] | None:
    """Return the names of an option that may be repeated and have commas; None if not given.

    >>> listed(["mail,video", "sms"])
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
    typer.Option(parser=whole(-100, 100), metavar="N", help="From -100 to 100; higher runs first."),
]
MaxRetries = Annotated[
    int,
    typer.Option(
        parser=whole(0, 1_000_000), metavar="N", help="How many times to retry a failed attempt."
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
        parser=whole(0, 65535), metavar="PORT", help="Serve metrics for Prometheus on this port."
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
