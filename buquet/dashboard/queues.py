"""The start page, which compares several queues."""

from __future__ import annotations

from collections.abc import Iterable

from buquet.core.model import TaskStatus
from buquet.dashboard.markup import markup, tag
from buquet.dashboard.page import Page
from buquet.dashboard.snapshot import REFRESH_SECONDS
from buquet.dashboard.widgets import View, ago, number, table
from buquet.errors import BuquetError

COLUMNS = ("Ready", "Late", "Oldest", "Running", "Workers", "Completed", "Failed", "Expired")


def queues(views: Iterable[View]) -> Page:
    """Return a page with a line for each queue."""
    body = table(
        ("Queue", *COLUMNS),
        [_row(view) for view in views],
        empty="",
        label="Queues",
        numbers=COLUMNS,
    )
    note = tag.p(
        "Completed, failed and expired: in the last hour, as live workers report them.",
        class_="note",
    )
    return Page(title="Queues", body=markup(body, note), refresh_after=REFRESH_SECONDS)


def _row(view: View) -> tuple[object, ...]:
    link = tag.a(view.name, href=view.link())
    try:
        found = view.latest.snapshot()
    except BuquetError as error:  # the others can be seen all the same
        return markup(link, tag.div(error, class_="error")), *[""] * len(COLUMNS)
    waiting = found.stats.unfinished.values()
    ready, running = sum(each.ready for each in waiting), found.stats.running
    late = sum(each.late for each in waiting)
    oldest = min((each.oldest_due_at for each in waiting if each.oldest_due_at), default=None)
    return (
        link,
        found.stats.marked(ready, TaskStatus.PENDING) if ready else "",
        found.stats.marked(late, TaskStatus.PENDING) if late else "",
        ago(oldest, found.now),
        found.stats.marked(running, TaskStatus.RUNNING) if running else "",
        number(found.stats.workers),
        number(sum(each.completed for each in found.ended)),
        number(sum(each.failed for each in found.ended)),
        number(sum(each.expired for each in found.ended)),
    )
