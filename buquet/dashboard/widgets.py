"""HTML widgets that several pages share."""

import heapq
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any

from attrs import evolve, frozen

from buquet.client import any_task, hints
from buquet.client.change.actions import ACTIONS
from buquet.client.query.inspector import NotAnId
from buquet.client.query.stats import LateCount
from buquet.client.queue import Queue
from buquet.core import texts
from buquet.core.model import Task
from buquet.core.records import Progress
from buquet.dashboard.markup import Markup, escape_lines, markup, tag
from buquet.dashboard.page import FieldError, Request, first_value
from buquet.dashboard.snapshot import SnapshotCache
from buquet.errors import BuquetError

MAX_TEXT_CHARACTERS = 20_000
"""How many characters of an input, an output or an error a page shows."""

MAX_UNWRAPPED_CHARACTERS = 16
"""A name of up to this many characters gets no line-break hints, since it fits in any column."""

MAX_STATE_CHARACTERS = 200


@frozen
class View:
    """The context for rendering a page: the request and its queue."""

    request: Request
    name: str
    """The name of the queue."""
    queue: Queue
    snapshots: SnapshotCache

    def link(self, *parts: str, **query: str | None) -> str:
        """Return the URL of a page of this queue."""
        return self.request.link(self.name, *parts, **query)

    def link_to_list(self, text: object, /, **filters: str) -> Markup:
        """Return a link to the list of the tasks that match some filters."""
        return tag.a(text, href=self.link("tasks", **filters))

    def link_to_task(self, task_id: str, *content: object) -> Markup:
        """Return a link to the page of a task."""
        return tag.a(content, href=self.link("tasks", task_id))

    def refusing(self, error: BuquetError) -> View:
        """Return the view of a page that also shows an error."""
        name = error.field_name if isinstance(error, FieldError) else ""
        return evolve(self, request=evolve(self.request, errors={name: error_text(error)}))

    def text_field(self, label: str, name: str, value: str | None, **attributes: object) -> Markup:
        """Return a labelled text field, followed by its error if it has one."""
        error = self.request.errors.get(name)
        if error:
            attributes |= {"aria_invalid": "true", "aria_describedby": "error", "autofocus": True}
        field = tag.input(name=name, value=value, autocomplete="off", **attributes)
        message = tag.p(error, class_="error", id="error") if error else None
        return markup(tag.label(label, field), message)

    def form(self, *content: object) -> Markup | None:
        """Return a form that makes a change; None for a read-only viewer.

        It is sent to its own page, so a refusal or a login leads back to that page.
        """
        if not self.request.viewer.may_change:
            return None
        return tag.form(
            self.request.form_fields,
            content,
            method="post",
            action=self.request.again(),
            class_="change",
        )


def error_text(error: BuquetError) -> str:
    """Return an error's message, without the advice that only suits a command or a program."""
    if isinstance(error, NotAnId):
        return f"{error.task_id[:MAX_STATE_CHARACTERS]!r} is not the id of a task or a Celery call."
    return str(error).replace("pass a new one (ttl)", "enter a new deadline")


def button(label: str, **attributes: object) -> Markup:
    """Return a submit button."""
    return tag.button(label, type="submit", **attributes)


def hidden_field(name: str, value: str) -> Markup:
    """Return a hidden form field."""
    return tag.input(type="hidden", name=name, value=value)


def short_id(task_id: str) -> str:
    """Abbreviate a task id, keeping enough to tell it from others on a page.

    >>> short_id("632fbdd8-b66c-8933-972b-1c920da90012")
    '632fbdd8…0012'
    """
    return f"{task_id[:8]}…{task_id[-4:]}"  # the start of its batch's id, and its number


def late_tasks_warning(late: LateCount) -> Markup | None:
    """Return a warning about late tasks that wait for a sweep, if any."""
    advice = late.advice(f"the command {hints.program()} sweep")
    return warning(f"{late.notice} {advice}") if late.notice else None


def warning(text: str) -> Markup | None:
    """Return a warning paragraph; None for an empty text."""
    return tag.p(text, class_="warning") if text else None


def note(text: str) -> Markup:
    """Return a paragraph in small print."""
    return tag.p(text, class_="note")


def badge(status: str, label: str = "") -> Markup:
    """Return a label in the colour of a status."""
    colour = "archived" if label == "continued" else status
    return tag.span(label or status, class_=f"badge {colour}")


def status_badge(task: Task) -> Markup:
    """Return a task's status badge. A pending task may show as waiting or retrying."""
    return badge(task.status, any_task.status_label(task))


def preformatted(text: str) -> Markup:
    """Return a block with the start of a text that may be long."""
    left = len(text) - MAX_TEXT_CHARACTERS
    omission = note(f"{left:,} more characters are not shown.") if left > 0 else None
    return markup(tag.pre(escape_lines(text[:MAX_TEXT_CHARACTERS]), tabindex="0"), omission)


def ago(moment: datetime | None, now: datetime, *, units: int = 2) -> Markup | None:
    """Return a relative time, with the absolute time as its tooltip."""
    if moment is None:
        return None
    full = texts.absolute(moment)
    return tag.time(texts.relative(moment, now, units=units), datetime=full, title=full)


def progress_bar(progress: Progress) -> Markup:
    """Return a progress bar with its percentage and text, or the state of a Celery app's call."""
    if state := any_task.state_text(progress):
        return markup(state[:MAX_STATE_CHARACTERS])
    done = min(max(progress.fraction, 0.0), 1.0)
    bar = tag.progress(f"{done:.0%}", value=f"{done:.3f}", max="1", aria_label="progress")
    return markup(bar, f" {done:.0%} {progress.text}")


def with_wrap_points(name: str) -> Markup:
    """Return a name that wraps between its words, rather than within one.

    >>> with_wrap_points("shop.tasks.send_confirmation")
    'shop.<wbr>tasks.<wbr>send_<wbr>confirmation'
    """
    is_long = len(name) > MAX_UNWRAPPED_CHARACTERS
    words = re.split(r"(?<=[._:])(?=[^._:])", name) if is_long else [name]
    return Markup("<wbr>".join(map(markup, words)))


def action_label(action: str) -> str:
    """Return the label of an action's button."""
    return action.replace("_", " ").capitalize()


def action_button(action: str) -> Markup:
    """Return the button that applies an action of `ACTIONS`."""
    return button(action_label(action), name="do", value=action, title=ACTIONS[action].meaning)


def rerun_notes(actions: Iterable[str]) -> Markup:
    """Explain those of the actions that run a task again, since their names sound alike."""
    reruns = [action for action in actions if ACTIONS[action].reruns_tasks]
    return markup(note(f"{action_label(action)}: {ACTIONS[action].meaning}") for action in reruns)


def table(
    label: str,
    header: Sequence[str],
    rows: Iterable[Sequence[object]],
    *,
    empty: str = "",
    numbers: Collection[str] = (),
    order: SortOrder | None = None,
) -> Markup:
    """Return a table, or the text `empty` if there are no rows.

    On narrow screens, each cell shows its heading beside it. `label` is for screen readers,
    `numbers` names the numeric columns, and `order` turns headings into sort links.
    """
    kinds = ["number" if name in numbers else None for name in header]
    body = [
        tag.tr(
            tag.td(cell, data_label=name, class_=kind)
            for name, kind, cell in zip(header, kinds, row, strict=True)
        )
        for row in rows
    ]
    if not body:
        return tag.p(empty, class_="empty")
    head = tag.tr(
        order.heading(name, kind)
        if order and name in order.values
        else tag.th(name, scope="col", class_=kind)
        for name, kind in zip(header, kinds, strict=True)
    )
    return tag.table(tag.thead(head), tag.tbody(body), aria_label=label)


def partial_list(items: Sequence[Markup], total: int) -> Markup:
    """Return a list of the first of `total` items, which ends with how many more there are."""
    left = total - len(items)
    return tag.ul(items, tag.li(f"and {left:,} more") if left else None)


def definition_list(given: Mapping[str, object]) -> Markup:
    """Return a definition list, without the entries whose value is None."""
    return tag.dl(
        tag.div(tag.dt(name), tag.dd(value)) for name, value in given.items() if value is not None
    )


# --- sorting


@frozen
class SortOrder:
    """The sort order of a table, which the URL's `sort` parameter selects."""

    request: Request
    values: Mapping[str, Callable[[Any], Any]]
    """For each sortable heading, a function that returns a row's sort value, or None if empty."""
    default: str
    """The order if the URL has none: a heading, prefixed with `-` for descending."""
    largest_first: Collection[str] = ()
    """The headings whose first click sorts in descending order."""

    @property
    def chosen(self) -> str:
        """The current order: a heading, prefixed with `-` for descending."""
        given = first_value(self.request.query, "sort")
        return given if given.removeprefix("-") in self.values else self.default

    def first(self, rows: Iterable[Any], most: int) -> list[Any]:
        """Return the first `most` rows in the chosen order, with empty cells last.

        Only that many rows are held in memory.
        """
        value = self.values[self.chosen.removeprefix("-")]
        if self.chosen.startswith("-"):
            return heapq.nlargest(most, rows, lambda row: (value(row) is not None, value(row)))
        return heapq.nsmallest(most, rows, lambda row: (value(row) is None, value(row)))

    def heading(self, name: str, kind: str | None) -> Markup:
        """Return the heading cell of a sortable column: a sort link, of the CSS class `kind`."""
        direction = {f"-{name}": "descending", name: "ascending"}.get(self.chosen)
        descends = direction == "ascending" if direction else name in self.largest_first
        url = self.request.again(sort=f"-{name}" if descends else name, page=None)
        return tag.th(tag.a(name, href=url), scope="col", class_=kind, aria_sort=direction)
