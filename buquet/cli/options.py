"""The options that several commands share, and the parsers of their values."""

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Annotated, Any

import typer
from attrs import frozen

from buquet.core import times
from buquet.core.model import TaskStatus
from buquet.errors import InvalidOptions
from buquet.process.loading import EXAMPLE_WORKER_PATH
from buquet.process.logs import LogFormat


def as_typer_parser[V](parse: Callable[[str], V]) -> Callable[[str], V]:
    """Wrap a parser to raise `BadParameter`, to which typer adds the option's name."""

    def parse_text(text: str) -> V:
        try:
            return parse(text)
        except InvalidOptions as error:
            raise typer.BadParameter(str(error)) from error

    return parse_text


parse_time_option = as_typer_parser(times.parse_time)
parse_duration_option = as_typer_parser(times.parse_duration)


def _require_nonempty_names(text: str) -> str:
    """Reject an empty list of names, which usually comes from an unset shell variable."""
    if not text.replace(",", "").strip():
        raise typer.BadParameter("it needs at least one name")
    return text


def parse_seconds(text: str) -> float:
    """Parse a duration into seconds."""
    return parse_duration_option(text).total_seconds()


def parse_size(text: str) -> int:
    """Parse a size into bytes. It must have a unit, since other tools disagree on the default.

    >>> parse_size("512MB"), parse_size("1.5 GiB")
    (512000000, 1610612736)
    """
    if found := re.fullmatch(r"(\d{1,12}(?:\.\d{1,12})?) ?([kmgt])(i?)b?", text.strip().lower()):
        number, prefix, is_binary = found.groups()
        unit: int = (1024 if is_binary else 1000) ** ("kmgt".index(prefix) + 1)
        if size := round(float(number) * unit):
            return size
    raise typer.BadParameter(
        f"{text[:40]!r} is not a size. Use a number above zero and a unit, such as 512MB or 1GiB"
    )


def integer_parser(low: int, high: int) -> Callable[[str | int], int]:
    """Return a parser for integers from `low` to `high`."""

    def parse(given: str | int) -> int:  # a default comes as a number
        text = str(given).strip()
        with suppress(ValueError):
            if low <= (number := int(text)) <= high:
                return number
        raise typer.BadParameter(f"{text[:40]!r} is not an integer from {low:,} to {high:,}")

    return parse


def _parse_choice[C: StrEnum](choices: type[C], text: str) -> C:
    try:
        return choices(text.strip().lower())
    except ValueError as error:
        raise typer.BadParameter(f"{text!r} is not one of {', '.join(choices)}") from error


def _parse_status(text: str) -> TaskStatus:
    if "," in text:
        raise typer.BadParameter(f"{text!r} is more than one status. Repeat the option for each")
    return _parse_choice(TaskStatus, text)


def option(metavar: str, description: str, *names: str, parser: Any = None) -> Any:
    """Declare an option that takes a value. Without `names`, it is named after its parameter."""
    return typer.Option(*names, metavar=metavar, help=description, parser=parser)


def flag(name: str, description: str, *aliases: str) -> Any:
    """Declare an option that takes no value."""
    return typer.Option(name, *aliases, help=description)


NoHooks = Annotated[
    bool,
    flag("--no-hooks", "Don't call the hooks of the tasks that this ends, here or in workers."),
]


def number(low: int, high: int, description: str, *names: str) -> Any:
    """Declare an option that takes an integer from `low` to `high`."""
    return option("N", description, *names, parser=integer_parser(low, high))


def choice(choices: type[StrEnum], metavar: str, description: str, *names: str) -> Any:
    """Declare an option that takes a value of an enum."""
    return option(metavar, description, *names, parser=lambda text: _parse_choice(choices, text))


def duration(description: str) -> Any:
    """Declare an option that takes a duration."""
    return option("DURATION", description, parser=parse_duration_option)


def time(description: str) -> Any:
    """Declare an option that takes a time."""
    return option("TIME", description, parser=parse_time_option)


def split_names(given: str | Iterable[str] | None) -> tuple[str, ...] | None:
    """Split the values of a repeatable, comma-separated option; None if it is not given.

    >>> split_names(["mail,video", "sms"])
    ('mail', 'video', 'sms')
    """
    if given is None:
        return None
    text = given if isinstance(given, str) else ",".join(given)
    return tuple(dict.fromkeys(name for each in text.split(",") if (name := each.strip())))


_IDS_HELP = "Task ids, or at least their first 4 digits. Use - to read them from stdin."

WorkerPathArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="[MODULE:ATTR]",
        help=f"The module and the variable that holds the Worker, e.g. {EXAMPLE_WORKER_PATH}. "
        " [default: app in the configuration file]",
    ),
]
TaskIds = Annotated[list[str], typer.Argument(metavar="ID...", help=_IDS_HELP)]
ExpiresAt = Annotated[datetime | None, time("Expire the task unless it starts before this time.")]
OptionalTaskIds = Annotated[list[str] | None, typer.Argument(metavar="[ID...]", help=_IDS_HELP)]
TaskTypeOption = Annotated[
    str, option("TYPE", "The task type, which selects the handler.", "--type", "-t")
]
Input = Annotated[str, option("JSON", "The input: JSON, - for stdin, or @file.", "--input", "-i")]
DependsOn = Annotated[
    list[str] | None, option("ID", "Wait for this task. Repeatable; - reads ids from stdin.")
]
QueueNames = Annotated[
    list[str] | None, option("NAME,...", "Only these named queues.", parser=_require_nonempty_names)
]
Statuses = Annotated[
    list[TaskStatus] | None,
    option(
        "STATUS",
        f"Only tasks that are {', '.join(TaskStatus)}. Repeat it for several.",
        "--status",
        "-s",
        parser=_parse_status,
    ),
]
LogFormatOption = Annotated[
    LogFormat | None,
    choice(
        LogFormat,
        "text|json",
        "The log format.  [default: text, unless your module sets up logging]",
    ),
]
MetricsPort = Annotated[
    int | None,
    option("PORT", "Serve metrics for Prometheus on this port.", parser=integer_parser(0, 65535)),
]
MetricsHost = Annotated[
    str, option("ADDRESS", "The address for metrics. Use 0.0.0.0 to allow other machines.")
]


@frozen(kw_only=True)
class TimingOptions:
    """The options that say when a new task may start."""

    ttl: Annotated[
        timedelta | None,
        duration("Expire the task unless it starts within this time of being due: 90s, 1h30m, 7d."),
    ] = None
    expires_at: ExpiresAt = None
    delay: Annotated[timedelta | None, duration("How long to wait before the task may start.")] = (
        None
    )
    schedule_at: Annotated[
        datetime | None, time("The earliest time at which the task may start.")
    ] = None


@frozen(kw_only=True)
class ExecutionOptions:
    """The options that say how a new task is run."""

    priority: Annotated[int, number(-100, 100, "From -100 to 100; higher runs first.")] = 0
    max_retries: Annotated[
        int, number(0, 1_000_000, "How many times to retry. A function may have its own default.")
    ] = 3
    timeout_seconds: Annotated[
        float | None,
        option(
            "DURATION",
            "How long one attempt may run. For a deadline, use --ttl.",
            "--timeout",
            parser=parse_seconds,
        ),
    ] = None
