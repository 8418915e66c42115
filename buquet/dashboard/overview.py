"""The overview page: waiting, running and ended tasks, limits and workers."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

from buquet.client.query.stats import Counts, Stats, ignoring_queue_pauses, late_in
from buquet.core import texts
from buquet.core.backlog import Backlog
from buquet.core.model import TaskStatus
from buquet.core.records import EVERYTHING, QUEUE, WorkerRecord
from buquet.dashboard import filters
from buquet.dashboard.chart import chart
from buquet.dashboard.markup import Markup, markup, tag
from buquet.dashboard.page import Page
from buquet.dashboard.snapshot import REFRESH_SECONDS, Snapshot
from buquet.dashboard.widgets import (
    Order,
    View,
    ago,
    badge,
    button,
    hidden,
    late_warning,
    notice,
    progress_bar,
    short_id,
    table,
    wrappable,
)

MAX_TASKS_SHOWN = 20
"""How many running tasks are listed per worker."""

ESTIMATE_NOTE = "~ marks estimates: there are too many tasks to read them all."
PARTIAL_NOTE = (
    "+ means that there may be more, also of other types. The command buquet stats counts all."
)

UNKNOWN_QUEUE_NOTE = "The sums leave out the types whose queue no live worker reports."

LEGEND = (
    "Waiting: for dependencies. Late: past the deadline. "
    "Failed, expired and cancelled: in the last day."
)

UNFINISHED = {
    "Ready": "ready",
    "Scheduled": "postponed",
    "Retrying": "retrying",
    "Waiting": "waiting",
    "Deadline near": "near_expiration",
    "Late": "late",
    "Oldest": "oldest_due_at",
    "Running": "running",
}
"""The columns for unfinished tasks, each with its field of `Backlog`."""

ENDED = {
    status.capitalize(): status
    for status in (TaskStatus.FAILED, TaskStatus.EXPIRED, TaskStatus.CANCELLED)
}
"""The columns for tasks that ended in the last day, each with its status."""

COLUMNS = (*UNFINISHED, *ENDED)


def overview(view: View) -> Page:
    """Return the overview of a queue."""
    after = filters.time(view.request.query.get("after", [""])[0], view.queue.now())
    found = view.latest.snapshot(after=after)
    is_paused = EVERYTHING in found.stats.paused
    return Page(
        title="Overview",
        body=markup(
            _resume_all(view) if is_paused else None,
            summary(view, found),
            chart(found.ended),
            _queues(view, found) if found.stats.has_named_queues else None,
            _types(view, found),
            tag.p(ESTIMATE_NOTE, class_="note")
            if found.stats.is_estimate or found.stats.sampled
            else None,
            tag.p(PARTIAL_NOTE, class_="note") if found.stats.cut else None,
            None if is_paused else _pause_many(view, found),
            _limits(view, found.stats) if found.stats.limits else None,
            tag.h2("Workers"),
            _workers(view, found),
        ),
        refresh_after=REFRESH_SECONDS,
    )


def _pause_many(view: View, found: Snapshot) -> Markup | None:
    """Return the buttons that pause everything, or a Django queue, which has no row of its own."""
    counted = found.stats.by_name
    queues = {each.task_type for each in counted} - {each.name for each in counted}
    return view.form(
        hidden("do", "pause"),
        button("Pause all"),
        [
            button(f"Pause {name}", name="type", value=name)
            for name in sorted(queues.difference(found.stats.paused))
            if not found.stats.has_named_queues  # whose table has these buttons
        ],
        to="pause",
    )


def _resume_all(view: View) -> Markup:
    resume = view.form(hidden("do", "resume"), button("Resume all"), to="pause")
    return tag.div("Everything is paused: workers start no tasks.", resume, class_="warning")


def _queues(view: View, found: Snapshot) -> Markup:
    """Return the table of named queues, and the heading for the table of types."""
    stats = found.stats

    def row(name: str, counts: Counts) -> tuple[object, ...]:
        is_paused = QUEUE + name in stats.paused
        label = tag.div(
            tag.a(wrappable(name), href=view.link("tasks", queue=name)),
            badge("paused") if is_paused else None,
        )
        numbers = _numbers(view, found, counts, queue=name)
        return label, *numbers, _pause(view, "queue", name, is_paused=is_paused)

    alive = (each for each in found.workers if not each.is_lapsed_at(found.now))
    has_pauses = any(key.startswith(QUEUE) for key in stats.paused)
    has_unknown = any(stats.queue_of(each.task_type) is None for each in stats.by_name)
    rows = [row(*each) for each in stats.by_queue.items()]
    return markup(
        tag.h2("Queues"),
        notice(ignoring_queue_pauses(alive)) if has_pauses else None,
        table(("Queue", *COLUMNS, ""), rows, empty="", label="Tasks by queue", numbers=COLUMNS),
        tag.p(UNKNOWN_QUEUE_NOTE, class_="note") if has_unknown else None,
        tag.h2("Types"),
    )


def _types(view: View, found: Snapshot) -> Markup:
    counted = found.stats.by_name
    # A pause needs a row to be resumed from, even if no task has its name.
    others = set(found.stats.paused) - {EVERYTHING, *(each.name for each in counted)}
    unused = (Counts(key, key, Backlog(key)) for key in others if not key.startswith(QUEUE))
    types = [*counted, *unused]
    order = Order(
        view.request, _sort_keys(found.stats), default="Type", largest_first={*COLUMNS} - {"Oldest"}
    )
    shown = table(
        ("Type", *COLUMNS, ""),
        [tuple(_row(view, found, each)) for each in order.first(types, len(types))],
        empty="No tasks are waiting, and none failed, expired or were cancelled in the last day.",
        label="Tasks by type",
        numbers=COLUMNS,
        order=order,
    )
    return markup(shown, tag.p(LEGEND, class_="note") if types else None)


def _sort_keys(stats: Stats) -> Mapping[str, Callable[[Counts], Any]]:

    def waiting(name: str, counts: Counts) -> Any:
        return getattr(counts.unfinished, name) or None

    def ended(status: TaskStatus, counts: Counts) -> int | None:
        return counts.ended.get(status)

    def queue_and_name(counts: Counts) -> tuple[str, str]:
        queue = stats.has_named_queues and stats.queue_of(counts.task_type)
        return queue or "", counts.name

    return (
        {"Type": queue_and_name}
        | {column: partial(waiting, name) for column, name in UNFINISHED.items()}
        | {column: partial(ended, status) for column, status in ENDED.items()}
    )


def _row(view: View, found: Snapshot, counts: Counts) -> Iterator[object]:
    name, stats = counts.name, found.stats
    is_unserved = counts.unfinished.pending and stats.workers and counts.task_type in stats.unserved
    note = counts.task_type if name != counts.task_type else None
    if note is None and stats.has_named_queues:
        note = QUEUE + (stats.queue_of(counts.task_type) or "not known")
    yield tag.div(
        tag.a(wrappable(name), href=view.link("tasks", type=name)),
        badge("paused") if stats.is_paused(counts) else None,
        tag.span("no worker", class_="badge paused") if is_unserved else None,
        tag.div(note, class_="note") if note else None,
    )
    yield from _numbers(view, found, counts, type=name)
    yield _pause(view, "type", name, is_paused=name in stats.paused)


def _numbers(view: View, found: Snapshot, counts: Counts, **chosen: str) -> Iterator[object]:
    """Yield the cells of `COLUMNS`. Each links to the list of its tasks."""
    unfinished = counts.unfinished

    def tasks(number: int, status: TaskStatus = TaskStatus.PENDING, **query: str) -> Markup | None:
        link = view.link("tasks", **chosen, status=status, **query)
        return tag.a(found.stats.marked(number, status), href=link) if number else None

    yield tasks(unfinished.ready)
    yield tasks(unfinished.postponed, only="scheduled")
    yield tasks(unfinished.retrying, only="retrying")
    yield tasks(unfinished.waiting, only="waiting")
    yield tasks(unfinished.near_expiration, sort="Deadline")
    yield tasks(unfinished.late, sort="Deadline")
    yield ago(unfinished.oldest_due_at, found.now, units=1)
    yield tasks(unfinished.running, TaskStatus.RUNNING)
    for status in ENDED.values():
        yield tasks(counts.ended[status], status)


def _pause(view: View, field: str, name: str, *, is_paused: bool) -> Markup | None:
    do = "resume" if is_paused else "pause"
    label = f"{do.capitalize()} {QUEUE * (field == 'queue')}{name}"
    return view.form(
        hidden(field, name),
        hidden("do", do),
        button(do.capitalize(), aria_label=label),
        to="pause",
    )


def _limits(view: View, stats: Stats) -> Markup:
    rows = [
        (
            wrappable(each.label),
            each.terms,
            stats.marked(each.ready, TaskStatus.PENDING),
            tag.ul(
                tag.li(
                    tag.a(name, href=view.link("tasks", status="running", worker=name)),
                    f" ({slots})",
                )
                for name, slots in each.holders.items()
            ),
        )
        for each in stats.limits
    ]
    more = f"And {texts.count(stats.other_limits, 'more limit')}."
    return markup(
        tag.h2("Limits"),
        table(
            ("Limit", "Use", "Ready", "Held by"), rows, empty="", label="Limits", numbers=("Ready",)
        ),
        tag.p(more, class_="note") if stats.other_limits else None,
    )


def _workers(view: View, found: Snapshot) -> Markup:
    return table(
        ("Worker", "State", "Threads", "Heartbeat", "Running"),
        [
            (
                tag.a(record.id, href=view.link("tasks", worker=record.id)),
                _state(record, found),
                record.threads,
                ago(record.heartbeat_at, found.now),
                _running(view, record),
            )
            for record in found.workers
        ],
        empty="There are no workers.",
        label="Workers",
        numbers=("Threads",),
    )


def _state(record: WorkerRecord, found: Snapshot) -> Markup:
    return badge("lapsed" if record.is_lapsed_at(found.now) else "healthy")


def _running(view: View, record: WorkerRecord) -> Markup | None:
    if not record.running:
        return None
    shown = [
        tag.li(
            tag.a(short_id(task_id), href=view.link("tasks", task_id)),
            f" {record.names.get(task_id, '')} ",
            progress_bar(record.progress[task_id]) if task_id in record.progress else None,
        )
        for task_id in record.running[:MAX_TASKS_SHOWN]
    ]
    left = len(record.running) - len(shown)
    return tag.ul(shown, tag.li(f"and {texts.count(left, 'more', 'more')}") if left else None)


# --- the summary

NO_WORKERS_WARNING = "Tasks are ready, but no worker is alive. Start one to run them."


def summary(view: View, found: Snapshot) -> Markup:
    """Return the totals over all types. Each links to the list of its tasks."""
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
        _worker_warning(found.stats),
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


def _worker_warning(stats: Stats) -> Markup | None:
    if not stats.workers and any(each.ready for each in stats.unfinished.values()):
        return notice(NO_WORKERS_WARNING)
    text = f"No running worker has a handler for {texts.some(stats.unserved, 400)}."
    return notice(text) if stats.unserved else None
