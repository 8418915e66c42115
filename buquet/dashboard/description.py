"""Draws the description of a task as HTML."""

import json
import shlex
from collections.abc import Iterator, Mapping
from datetime import datetime

from buquet.client import hints
from buquet.client.query.description import (
    UNREAD,
    Badge,
    Description,
    Failure,
    Line,
    Link,
    Listing,
    Payload,
    Related,
    Section,
)
from buquet.core import texts
from buquet.core.model import TaskStatus
from buquet.core.records import Progress
from buquet.core.times import format_seconds
from buquet.dashboard import budget, widgets
from buquet.dashboard.markup import Markup, escape_lines, markup, tag
from buquet.dashboard.widgets import MAX_TEXT_CHARACTERS, View, badge, preformatted, short_id

MAX_LINES_SHOWN = 100
MAX_LINE_CHARACTERS = 200

MAX_LINKED_HEADER_CHARACTERS = 300
"""Web servers refuse a long URL."""

_LABEL_BY_NAME = {
    "available_at": "Due",
    "expires_at": "Deadline",
    "queue_name": "Queue",
    "timeout_seconds": "Timeout",
    "cancel_reason": "Why it was cancelled",
    "expiry_reason": "Why it expired",
    "dependencies": "Depends on",
}
"""The labels that differ from the names in a description."""


def warnings(view: View, described: Description, now: datetime) -> Iterator[Markup | None]:
    """Yield the paragraphs that say why a task is stuck, or what to do about it."""
    if described.pauses:
        pauses = texts.pauses(described.pauses, described.pause_ends, now)
        link = tag.a("Overview", href=view.link())
        yield tag.p(
            f"This task won't start. Paused: {pauses}. See the ", link, ".", class_="warning"
        )
    yield widgets.late_tasks_warning(described.late)
    yield from map(widgets.warning, described.notices)
    if described.open_id:
        command = tag.code(f"{hints.program()} cancel {shlex.quote(described.open_id)}")
        yield tag.p("To cancel it, run ", command, ".", class_="note")


def description_body(view: View, described: Description, now: datetime) -> Markup:
    """Return the fields as a list, followed by a heading for each section."""
    fields = {}
    sections = {
        name: _section(view, name, each) for name, each in described.sections.items() if each
    }
    for name, value in described.fields.items():
        if value and isinstance(value, Mapping):
            sections[name] = _headers(view, value)
        elif value:
            fields[_label(name)] = _value(view, name, value, now)
    headed = [(tag.h2(_label(name)), body) for name, body in sections.items()]
    return markup(widgets.definition_list(fields), headed)


def _label(name: str) -> str:
    return _LABEL_BY_NAME.get(name) or name.removesuffix("_at").replace("_", " ").capitalize()


def _value(view: View, name: str, value: object, now: datetime) -> Markup:
    match value:
        case datetime():
            shown = markup(tag.time(texts.absolute(value)), f" ({texts.relative(value, now)})")
        case Progress():
            shown = widgets.progress_bar(value)
        case Badge():
            shown = markup(badge(value.status, value.label), value.remark)
        case Link():
            shown = view.link_to_list(value.text, **value.filters)
        case str() if name.endswith("id"):
            shown = tag.code(value)
        case int() | float() if name.endswith("_seconds"):
            shown = markup(format_seconds(value))
        case Related(task_id, task):
            shown = (
                _line(view, Line.of(task))
                if task
                else view.link_to_task(task_id, short_id(task_id))
            )
        case Line():
            shown = _line(view, value)
        case _:
            shown = markup(str(value)[:MAX_TEXT_CHARACTERS])
    return shown


def _headers(view: View, headers: Mapping[str, str]) -> Markup:
    """Link each header to the tasks that have it, if a form can hold it."""
    shown: dict[str, object] = {}
    for name, value in headers.items():
        pair = f"{name}={value}"
        is_short_line = pair.isprintable() and len(pair) <= MAX_LINKED_HEADER_CHARACTERS
        is_linked = name and value and "=" not in name and is_short_line
        shown[name] = view.link_to_list(value, header=pair) if is_linked else value
    return widgets.definition_list(shown)


def _section(view: View, name: str, section: Section) -> Markup:
    match section:
        case Payload(value) if value is UNREAD:
            link = tag.a("Show it", href=view.request.again(whole="yes"))
            return tag.p("This value is large. ", link)
        case Payload(value, is_text):
            return preformatted(
                value if is_text else json.dumps(value, indent=2, ensure_ascii=False)
            )
        case Failure(text, traceback):
            message = tag.p(escape_lines(text[:MAX_TEXT_CHARACTERS]), class_="error")
            return markup(message, preformatted(traceback) if traceback else None)
        case Listing():
            bar = tag.progress(value=section.completed, max=section.total, aria_label="Completed")
            partial = budget.partial_search_warning(view, "Not all parts were read.")
            return markup(
                tag.p(bar, " ", section.progress) if section.progress else None,
                partial if name == "parts" and not section.is_exact else None,
                _lines(view, section),
            )
    return tag.p(section)


def _lines(view: View, listing: Listing) -> Markup:
    items = [tag.li(_line(view, line)) for line in listing.lines[:MAX_LINES_SHOWN]]
    if left := listing.total - len(items):
        items.append(tag.li(f"{left:,} more", class_="note"))
    return tag.ul(items, tag.li("and more") if listing.has_more else None, class_="tree")


def _line(view: View, line: Line) -> Markup:
    text = line.text[:MAX_LINE_CHARACTERS]
    if task := line.task:
        name = text or markup(widgets.with_wrap_points(task.name), " ", short_id(task.id))
        link = view.link_to_task(task.id, name)
    elif text and line.id:
        link = view.link_to_list(text, task=line.id)
    else:
        link = markup(text or short_id(line.id))
    tree = line.dependencies
    return markup(
        _line_badge(line),
        " ",
        link,
        (" after ", _line(view, line.after)) if line.after else None,
        tag.div(line.error[:MAX_LINE_CHARACTERS], class_="error") if line.error else None,
        (tag.span(f" {tree.progress}", class_="note"), _lines(view, tree)) if tree else None,
    )


def _line_badge(line: Line) -> Markup | None:
    if line.task and line.task.status == line.status:
        return widgets.status_badge(line.task)
    label = "waiting" if line.status == TaskStatus.PENDING else ""
    return badge(line.status, label) if line.status else None
