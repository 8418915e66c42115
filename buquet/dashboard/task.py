"""The page of one task: its fields, payloads, dependencies and history."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from itertools import islice

from buquet.client.change.actions import ACTIONS
from buquet.client.query.tree import Node
from buquet.core import keys, texts, timing
from buquet.core.commit import task_in
from buquet.core.model import Revision, Task, TaskStatus, without_unread
from buquet.core.times import count_seconds, format_duration
from buquet.dashboard.changes import deadline_field, dependents_field
from buquet.dashboard.markup import Markup, markup, tag
from buquet.dashboard.page import Page
from buquet.dashboard.snapshot import REFRESH_SECONDS
from buquet.dashboard.widgets import (
    MAX_TEXT_SHOWN,
    View,
    as_json,
    badge,
    block,
    button,
    facts,
    hidden,
    label_of,
    progress_bar,
    short_id,
    state,
    when,
    wrappable,
)

MAX_DETAIL_SHOWN = 500
"""How many characters the history shows of an error or another detail."""


def task(view: View, task_id: str) -> Page:
    """Return the page of a task.

    Raises:
        TaskNotFound: if there is none with this id.
    """
    is_whole = "whole" in view.request.query
    batch = view.queue.inspector.batch(keys.batch_id_of_task(keys.check_task_id(task_id)))
    stored = task_in(batch, task_id)
    now = timing.as_of(stored, view.queue.now())
    # Large payloads are stored apart, and read only on request.
    found = view.queue.get(task_id) if is_whole else without_unread(stored)
    needed_by = dependents(view, stored) if batch and batch.marks else None
    return Page(
        title=f"{view.request.name_of(found)} {short_id(found.id)}",
        body=markup(
            _action_form(view, found, now, is_needed=needed_by is not None),
            facts(_facts(view, found, now)),
            _error(found),
            dependencies(view, stored),
            needed_by,
            tag.h2("Input"),
            _payload(view, found, "input"),
            [tag.h2("Output"), _payload(view, found, "output")]
            if found.status is TaskStatus.COMPLETED
            or found.output is not None
            or "output" in found.apart
            else None,
            [tag.h2("Headers"), facts(found.headers)] if found.headers else None,
            tag.h2("History"),
            tag.ol(_history(found, now), class_="history"),
        ),
        refresh_after=None if found.status.is_final or is_whole else REFRESH_SECONDS,
    )


def _facts(view: View, found: Task, now: datetime) -> dict[str, object]:
    progress, worker = view.queue.inspector.progress(found), found.worker_id
    return {
        "Status": badge(found.status),
        "Why it expired": found.expiry_reason or None,
        "Why it was cancelled": found.cancel_reason or None,
        "Progress": progress_bar(progress) if progress else None,
        "Type": tag.a(found.task_type, href=view.link("tasks", type=found.task_type)),
        "Id": tag.code(found.id),
        "Created": when(found.created_at, now),
        "Due": when(found.available_at, now),
        "Deadline": when(found.expires_at, now) if found.expires_at else "none",
        "Attempt": f"{found.attempt} of {found.max_retries + 1}",
        "Timeout": count_seconds(found.timeout_seconds) if found.timeout_seconds else None,
        "Priority": found.priority or None,
        "Worker": tag.a(worker, href=view.link("tasks", worker=worker)) if worker else None,
        "Cancelled by": found.cancelled_by,
    }


def _payload(view: View, found: Task, name: str) -> Markup:
    """Return the input or the output of a task."""
    value = getattr(found, name)
    if value is not None or name not in found.apart:
        return as_json(value)
    return tag.p("This value is large. ", tag.a("Show it", href=view.request.again(whole="yes")))


def _action_form(view: View, found: Task, now: datetime, *, is_needed: bool) -> Markup | None:
    possible = {name: each for name, each in ACTIONS.items() if found.status in each.statuses}
    if found.available_at <= now:
        possible.pop("run_now", None)
    if not possible:
        return None
    return view.form(
        hidden("id", found.id),
        [
            button(label_of(name), name="do", value=name, title=change.meaning)
            for name, change in possible.items()
        ],
        deadline_field() if any(each.has_deadline for each in possible.values()) else None,
        dependents_field() if is_needed and "replay" in possible else None,
        to="change",
    )


def _error(found: Task) -> Markup | None:
    if found.last_error is None:
        return None
    trace = block(found.last_traceback) if found.last_traceback else None
    text = found.last_error[:MAX_TEXT_SHOWN]
    return tag.section(tag.h2("Last error"), tag.p(text, class_="error"), trace)


def _history(found: Task, now: datetime) -> Iterator[Markup]:
    before: Revision | None = None
    for revision in found.history:
        if before and revision.version > before.version + 1:
            yield tag.li(f"Versions 2 to {revision.version - 1} are not kept.", class_="note")
            before = None
        yield _revision(revision, before, now)
        before = revision


def _revision(revision: Revision, before: Revision | None, now: datetime) -> Markup:
    """Return a history entry, with the time since the previous entry."""
    at = texts.absolute(revision.at)
    passed = format_duration(max(revision.at, before.at) - before.at) if before else ""
    return tag.li(
        badge(revision.status),
        " ",
        tag.strong(revision.event),
        f" after {passed}" if passed else None,
        tag.div(tag.time(at, title=texts.relative(revision.at, now)), f" by {revision.by}"),
        [_detail(name, value) for name, value in revision.details.items()],
    )


def _detail(name: str, value: object) -> Markup:
    text = str(value)[:MAX_DETAIL_SHOWN]
    label = name.replace("_", " ")
    return tag.div(f"{label}: {text}", class_="error" if name == "error" else None)


# --- dependencies and dependents

MAX_DEPENDENTS_SHOWN = 20


def dependencies(view: View, task: Task) -> Markup | None:
    """Return the tree of a task's dependencies."""
    root = view.queue.inspector.tree(task)
    if not root.total:
        return None
    done = tag.progress(value=root.completed, max=root.total, aria_label="Dependencies completed")
    return markup(tag.h2("Depends on"), tag.p(done, " ", root.progress), _branches(view, root))


def dependents(view: View, task: Task) -> Markup | None:
    """Return the first tasks that depend on a task."""
    found = view.queue.inspector.dependents(task.id)
    items = [tag.li(_link(view, each)) for each in islice(found, MAX_DEPENDENTS_SHOWN)]
    more = tag.li("and more") if next(found, None) else None
    return markup(tag.h2("Needed by"), tag.ul(items, more, class_="tree")) if items else None


def _branches(view: View, node: Node) -> Markup | None:
    items = [
        tag.li(
            _link(view, each.task) if each.task else f"{short_id(each.id)} is gone",
            tag.span(f" {each.progress}", class_="note") if each.children else None,
            _branches(view, each),
        )
        for each in node.children
    ]
    more = tag.li(f"{node.hidden:,} more", class_="note") if node.hidden else None
    return tag.ul(items, more, class_="tree") if node.total else None


def _link(view: View, task: Task) -> Markup:
    name = wrappable(view.request.name_of(task))
    return markup(
        state(task), " ", tag.a(name, f" {short_id(task.id)}", href=view.link("tasks", task.id))
    )
