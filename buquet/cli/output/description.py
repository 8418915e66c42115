"""Prints the description of a task, a line for each field."""

from collections.abc import Mapping
from datetime import datetime

from rich.text import Text

from buquet.cli.output import show
from buquet.cli.output.pauses import print_pause_notice
from buquet.cli.output.tables import percent, truncate
from buquet.client.query.description import (
    Badge,
    Description,
    Failure,
    Line,
    Link,
    Listing,
    Payload,
    Related,
)
from buquet.core.records import Progress
from buquet.core.texts import clean, payload, relative, when

MAX_PAYLOAD_CHARACTERS = 400
MAX_LINE_CHARACTERS = 200

MAX_LINES_SHOWN = 20
"""How many lines of a listing a terminal shows. Pipes get all."""


def show_description(described: Description, now: datetime) -> None:
    """Print the facts on stdout, and the notices on stderr."""
    for name, value in {**described.fields, **described.sections}.items():
        if isinstance(value, Listing):
            _show_listing(name, value)
        elif value:
            show.say(Text.assemble((f"{name}: ", "bold"), _value_text(value, now)))
        lines = (value.traceback or "").splitlines() if isinstance(value, Failure) else []
        if len(lines) > 1:  # a single line only repeats the error
            for line in lines:
                show.say(f"  {clean(line)}")
    show.print_late_tasks_notice(described.late)
    print_pause_notice(described.pauses, described.pause_ends, now)
    for notice in described.notices:
        show.note(clean(notice))


def _value_text(value: object, now: datetime) -> Text:
    match value:
        case Badge():
            return Text.assemble(show.status(value.status), value.remark)
        case Line():
            return _line_text(value)
        case datetime():
            text = when(value, now)
        case Progress():
            label = f" {value.text}" if value.text else ""
            text = f"{percent(value)}%{label} ({relative(value.at, now)})"
        case Link(shown) | Failure(shown) | Related(shown):
            text = shown
        case Payload():
            text = _shortened(value.value if value.is_text else payload(value.value))
        case _:
            text = payload(value) if isinstance(value, Mapping) else str(value)
    return Text(clean(text))


def _shortened(text: str) -> str:
    """On a terminal, cut a long payload, so that the rest stays in view."""
    if len(text) <= MAX_PAYLOAD_CHARACTERS or not show.terminal():
        return text
    start = text[:MAX_PAYLOAD_CHARACTERS]
    return f"{start}.. ({len(text):,} characters: see --json, or use a pipe)"


def _show_listing(name: str, listing: Listing, indent: str = "") -> None:
    count = f"{listing.total:,}{' and more' if listing.has_more else ''}"
    heading = (f"{name}: ", "dim" if indent else "bold")
    show.say(Text.assemble(indent, heading, listing.progress or count))
    lines = listing.lines[: MAX_LINES_SHOWN if show.terminal() else None]
    for line in lines:
        show.say(Text.assemble(f"{indent}- ", _line_text(line)))
        if line.dependencies:
            _show_listing(name, line.dependencies, f"{indent}  ")
    if lines and (left := listing.total - len(lines)):
        show.say(f"{indent}- and {left:,} more")


def _line_text(line: Line) -> Text:
    text = _one_line(line.text or (line.task.name if line.task else ""))
    if (after := line.after) and after.task:
        text += f" after {after.task.outcome or after.status} {_one_line(after.text)}"
    status = show.status(line.status or "")
    cells = (Text(clean(line.id)), status, Text(text), Text(_one_line(line.error or "")))
    return Text("  ").join(filter(None, cells))


def _one_line(text: str) -> str:
    return truncate(clean(text), MAX_LINE_CHARACTERS)
