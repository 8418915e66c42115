"""The numbers that tell at a glance whether a queue is well."""

from __future__ import annotations

from buquet.client.query.stats import Stats, late_in
from buquet.core import texts
from buquet.core.model import TaskStatus
from buquet.dashboard.markup import Markup, markup, tag
from buquet.dashboard.snapshot import Snapshot
from buquet.dashboard.widgets import View, ago, late_warning

NOBODY = "Tasks are ready, but no worker is alive. Start one to run them."


def summary(view: View, found: Snapshot) -> Markup:
    """Return the numbers of all types together. Each leads to its tasks."""
    waiting, workers = found.stats.unfinished.values(), found.stats.workers
    ready = sum(each.ready for each in waiting)
    near = sum(each.near_expiration for each in waiting)
    oldest = min((each.oldest_due_at for each in waiting if each.oldest_due_at), default=None)

    def tile(name: str, value: int, note: object, status: TaskStatus, **query: str) -> Markup:
        text = found.stats.marked(value, status)
        return tag.div(
            tag.dt(name),
            tag.dd(
                tag.a(text, href=view.link("tasks", status=status, **query)),
                class_=status if value else None,
            ),
            tag.dd(note, class_="note"),
        )

    def lately(status: TaskStatus) -> Markup:
        ended = sum(found.stats.ended.get(status, {}).values())
        return tile(status.capitalize(), ended, "in the last day", status)

    since = markup("oldest: ", ago(oldest, found.now)) if oldest else None
    by = f"on {texts.count(workers, 'worker')}"
    return markup(
        _warning(found.stats),
        late_warning(late_in(found.stats)),
        tag.dl(
            tile("Ready", ready, since, TaskStatus.PENDING),
            tile("Deadline near", near, "within 5 minutes", TaskStatus.PENDING, sort="Deadline"),
            tile("Running", found.stats.running, by, TaskStatus.RUNNING),
            lately(TaskStatus.FAILED),
            lately(TaskStatus.EXPIRED),
            class_="tiles",
        ),
    )


def _warning(stats: Stats) -> Markup | None:
    if not stats.workers and any(each.ready for each in stats.unfinished.values()):
        return tag.p(NOBODY, class_="warning")
    text = f"No running worker has a handler for {texts.some(stats.unserved, 400)}."
    return tag.p(text, class_="warning") if stats.unserved else None
