"""What several pages are made of."""

from __future__ import annotations

import heapq
import json
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any

from attrs import frozen

from buquet.client.query.counts import Late
from buquet.client.queue import Queue
from buquet.core import texts
from buquet.core.backlog import is_retrying
from buquet.core.model import Task
from buquet.core.records import Progress
from buquet.dashboard.markup import Markup, lines, markup, tag
from buquet.dashboard.page import Request
from buquet.dashboard.snapshot import SnapshotCache

SHORT_NAME = 16
"""A name of up to so many characters fits into any column."""

MAX_TEXT_SHOWN = 20_000
"""How many characters of an input, an output or an error a page shows."""


@frozen
class View:
    """What a page is made from: what is asked for, and the queue that it is about."""

    request: Request
    name: str
    """The name of the queue."""
    queue: Queue
    latest: SnapshotCache

    def link(self, *parts: str, **query: str | None) -> str:
        """Return the URL of a page of this queue."""
        return self.request.link(self.name, *parts, **query)

    def form(self, *content: object, to: str) -> Markup | None:
        """Return a form that changes something; None for who may not."""
        if not self.request.viewer.may_change:
            return None
        return tag.form(
            self.request.form_fields, content, method="post", action=self.link(to), class_="change"
        )


def button(label: str, **attributes: object) -> Markup:
    """Return a button that sends its form."""
    return tag.button(label, type="submit", **attributes)


def hidden(name: str, value: str) -> Markup:
    """Return a value that goes with a form."""
    return tag.input(type="hidden", name=name, value=value)


def short_id(task_id: str) -> str:
    """Return as much of an id as tells it from others on a page.

    >>> short_id("632fbdd8-b66c-8933-972b-1c920da90012")
    '632fbdd8…0012'
    """
    return f"{task_id[:8]}…{task_id[-4:]}"  # its batch, and its number in that


def late_warning(late: Late) -> Markup | None:
    """Say how many tasks wait for a sweep, if any do."""
    advice = late.advice("the command buquet sweep")
    return notice(late.notice and f"{late.notice} {advice}")


def notice(text: str) -> Markup | None:
    """Return a warning, if there is a text."""
    return tag.p(text, class_="warning") if text else None


def badge(status: str) -> Markup:
    """Return a status in its colour."""
    return tag.span(status, class_=f"badge {status}")


def state(task: Task) -> Markup:
    """Return the status of a task, or what it is pending for."""
    kind = "waiting" if task.is_waiting else "retrying" if is_retrying(task) else task.status
    return tag.span(kind, class_=f"badge {task.status}")


def ago(moment: datetime | None, now: datetime, *, units: int = 2) -> Markup | None:
    """Return how far away a time is; the time itself shows under the pointer."""
    if moment is None:
        return None
    full = texts.absolute(moment)
    return tag.time(texts.relative(moment, now, units=units), datetime=full, title=full)


def when(moment: datetime, now: datetime) -> Markup:
    """Return a time both ways."""
    return markup(tag.time(texts.absolute(moment)), f" ({texts.relative(moment, now)})")


def progress_bar(progress: Progress) -> Markup:
    """Return how far a task is, as a bar and a text."""
    done = min(max(progress.fraction, 0.0), 1.0)
    told = tag.progress(f"{done:.0%}", value=f"{done:.3f}", max="1", aria_label="progress")
    return markup(told, f" {done:.0%} {progress.text}")


def number(value: int) -> str:
    """Return a number for a table, in which nothing is easier to read than many zeros."""
    return f"{value:,}" if value else ""


def wrappable(name: str) -> Markup:
    """Return a name that wraps between its words, rather than within one.

    >>> wrappable("shop.tasks.send_confirmation")
    'shop.<wbr>tasks.<wbr>send_<wbr>confirmation'
    """
    words = re.split(r"(?<=[._:])(?=[^._:])", name) if len(name) > SHORT_NAME else [name]
    return Markup("<wbr>".join(map(markup, words)))


def label_of(action: str) -> str:
    """Return the label of an action's button."""
    return action.replace("_", " ").capitalize()


def block(text: str) -> Markup:
    """Return a text of several lines as it is; the end of a long one is cut."""
    left = len(text) - MAX_TEXT_SHOWN
    cut = tag.p(f"{left:,} more characters are not shown.", class_="note") if left > 0 else None
    return markup(tag.pre(lines(text[:MAX_TEXT_SHOWN]), tabindex="0"), cut)


def as_json(value: Any) -> Markup:
    """Return an input or an output."""
    return block(json.dumps(value, indent=2, ensure_ascii=False))


def table(
    header: Sequence[str],
    rows: Iterable[Sequence[object]],
    *,
    empty: str,
    label: str,
    numbers: Collection[str] = (),
    order: Order | None = None,
) -> Markup:
    """Return a table; without rows, a text in its place.

    A cell shows its heading beside it where the screen is too narrow for columns.

    Args:
        header: the names of the columns.
        rows: their cells.
        empty: the text.
        label: what the table is about.
        numbers: the names of columns that hold numbers.
        order: makes links of the headings to sort by.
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
        order.heading(name, kind) if order else tag.th(name, scope="col", class_=kind)
        for name, kind in zip(header, kinds, strict=True)
    )
    return tag.table(tag.thead(head), tag.tbody(body), aria_label=label)


def facts(given: Mapping[str, object]) -> Markup:
    """Return names and values; those without a value are left out."""
    return tag.dl(
        tag.div(tag.dt(name), tag.dd(value)) for name, value in given.items() if value is not None
    )


# --- sorting


@frozen
class Order:
    """By which column a table is sorted."""

    request: Request
    values: Mapping[str, Callable[[Any], Any]]
    """The headings to sort by, each with what it says of a row; None if that is nothing."""
    default: str
    """How it is sorted if the URL does not say: a heading, with `-` before it for descending."""
    largest_first: Collection[str] = ()
    """The headings that sort in descending order when they are chosen first."""

    @property
    def chosen(self) -> str:
        """The heading that counts, with `-` before it for descending."""
        given = self.request.query.get("sort", [""])[0]
        return given if given.removeprefix("-") in self.values else self.default

    def first(self, rows: Iterable[Any], most: int) -> list[Any]:
        """Return the first rows in this order; those that have nothing in the column come last.

        Args:
            rows: the rows. They may be far more than there is memory for.
            most: how many to return.
        """
        value = self.values[self.chosen.removeprefix("-")]
        if self.chosen.startswith("-"):
            return heapq.nlargest(most, rows, lambda row: (value(row) is not None, value(row)))
        return heapq.nsmallest(most, rows, lambda row: (value(row) is None, value(row)))

    def heading(self, name: str, kind: str | None) -> Markup:
        """Return the heading of a column: one to sort by is a link, and another click turns it.

        Args:
            name: the heading.
            kind: the class of its cells.
        """
        if name not in self.values:
            return tag.th(name, scope="col", class_=kind)
        direction = {f"-{name}": "descending", name: "ascending"}.get(self.chosen)
        descends = direction == "ascending" if direction else name in self.largest_first
        link = tag.a(
            name, href=self.request.again(sort=f"-{name}" if descends else name, page=None)
        )
        return tag.th(link, scope="col", class_=kind, aria_sort=direction)
