"""The list of tasks, with filters and pages."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from http import HTTPStatus
from itertools import islice
from operator import attrgetter
from typing import Any

from buquet.client.change.actions import ACTIONS
from buquet.client.query.inspector import expand_to_first_task
from buquet.client.query.listing import HEARTBEAT_LAG_NOTICE, PAGE_REQUESTS
from buquet.client.query.selection import Selection
from buquet.core import texts, timing
from buquet.core.model import Task, TaskStatus, without_unread
from buquet.core.times import format_duration
from buquet.dashboard import filters, widgets
from buquet.dashboard.markup import Markup, markup, tag
from buquet.dashboard.page import Page, Redirect, first
from buquet.dashboard.widgets import Order, View, ago, button, hidden, short_id, warning, wrappable
from buquet.errors import InvalidOptions

PER_PAGE = 50

MAX_REQUESTS = 500
"""The request budget for one page of a filtered or sorted list."""

SEARCH_FACTOR = 10
MAX_SEARCH_STEPS = 2
"""The factor by which "Search further" raises the budget, and how often it can."""

MAX_SORTED = 10_000
"""Sorting by a column covers only this many of the most recently changed tasks."""

SORT_LIMIT_NOTE = (
    f"Only the {MAX_SORTED:,} most recently changed tasks are sorted. "
    "Narrow the filters to sort others."
)

MAX_INPUT_SHOWN = 200
MAX_ERROR_SHOWN = 200
"""How many characters of an input, and of an error, a list shows."""

_LABELS = {
    "queue": ("Queue", "name"),
    "type": ("Type", "shop.*"),
    "input": ("Input", "contains"),
    "error": ("Error", "contains"),
    "worker": ("Worker", "id prefix"),
    "since": ("Changed since", "2h"),
    "until": ("Changed before", "1d"),
    "task": ("Id", "first digits"),
}


def tasks(view: View) -> Page | Redirect:
    """Return a page of the task list, or a redirect to the task whose id was entered."""
    if task_id := first(view.request.query, "task").strip():
        return Redirect(
            view.link("tasks", view.queue.inspector.resolve_id(expand_to_first_task(task_id)))
        )
    chosen, order = filters.given(view.request.query), _order(view)
    page = _number(view, "page", 1, 10_000)
    try:
        wanted = filters.selection(view, chosen, view.queue.now())
        found, note = _find(view, wanted, chosen, order, page)
    except InvalidOptions as error:  # shown below the filters, so that they can be corrected
        body = markup(_statuses(view, chosen), _filters(view, chosen, ()), warning(str(error)))
        return Page(title="Tasks", body=body, status=HTTPStatus.BAD_REQUEST)
    shown = order.first(found[:PER_PAGE], PER_PAGE)  # a bucket gives the order only roughly
    return Page(
        title="Tasks",
        body=markup(
            _statuses(view, chosen),
            _filters(view, chosen, shown),
            widgets.late_warning(view.queue.inspector.count_late(wanted)),
            warning(wanted.notice),
            note,
            _list(view, shown, chosen, order) if shown or not note else None,
            _pagination(view, page, has_more=len(found) > PER_PAGE),
        ),
    )


def _order(view: View) -> Order:
    """Return the order of the list; by default the tasks that changed last come first."""
    now = view.queue.now()
    values: Mapping[str, Callable[[Task], Any]] = {
        "Status": attrgetter("status"),
        "Type": view.request.name_of,
        "Changed": attrgetter("updated_at"),
        "Waited": partial(timing.waited, now=now),
        "Ran": partial(timing.ran, now=now),
        "Attempt": attrgetter("attempt"),
        "Deadline": attrgetter("expires_at"),
    }
    largest_first = {"Changed", "Waited", "Ran", "Attempt"}
    return Order(view.request, values, default="-Changed", largest_first=largest_first)


def _number(view: View, name: str, least: int, most: int) -> int:
    text = first(view.request.query, name)
    return min(max(int(text), least), most) if text.isdecimal() and len(text) < 9 else least


def _find(
    view: View, wanted: Selection, chosen: Mapping[str, str], order: Order, page: int
) -> tuple[list[Task], Markup | None]:
    """Return the tasks of a page plus the next task, and a note if some may be missing."""
    further = _number(view, "further", 0, MAX_SEARCH_STEPS)
    is_plain = chosen.keys() <= {"status", "only"} and order.chosen == order.default
    requests = PAGE_REQUESTS if is_plain and page == 1 else MAX_REQUESTS
    search = view.queue.inspector.tasks(wanted, requests * SEARCH_FACTOR**further)
    start = (page - 1) * PER_PAGE
    end = start + PER_PAGE + 1
    tasks, note = iter(search), None
    if order.chosen == order.default:
        found = list(islice(tasks, start, end))
    else:
        found = order.first(islice(tasks, MAX_SORTED), end)[start:]
        note = warning(SORT_LIMIT_NOTE) if next(tasks, None) else None
    if search.is_cut:
        note = _partial_search_note(view, search.examined, further, has_found=bool(found))
    elif search.is_from_heartbeats and found and not note:
        note = widgets.note(HEARTBEAT_LAG_NOTICE)
    return found, note


def _partial_search_note(view: View, examined: int, further: int, *, has_found: bool) -> Markup:
    """Return the warning that a search stopped early, with a way to continue."""
    return tag.p(
        "Only part of this queue was searched, so tasks may be missing, also newer ones. "
        if has_found
        else f"Nothing yet in the first {texts.count(examined, 'task')}. ",
        tag.a("Search further", href=view.request.again(further=str(further + 1)))
        if further < MAX_SEARCH_STEPS
        else "Narrow the filters, or search everything with the command buquet list --all.",
        class_="warning",
    )


def _statuses(view: View, chosen: Mapping[str, str]) -> Markup:
    """Return a link for each status, which keeps the other filters."""
    current = chosen.get("only") or chosen.get("status", "all")

    def link(status: str | None, only: str | None = None) -> Markup:
        label = only or status or "all"
        href = view.request.again(status=status, only=only, page=None, further=None)
        return tag.a(label, href=href, aria_current="true" if label == current else None)

    pending, *others = map(link, TaskStatus)
    kinds = [link(TaskStatus.PENDING, each) for each in filters.KINDS]
    return tag.nav(link(None), pending, kinds, others, aria_label="Status")


def _filters(view: View, chosen: Mapping[str, str], found: Iterable[Task]) -> Markup:
    fields = [
        tag.label(
            label,
            tag.input(
                name=name,
                value=chosen.get(name),
                placeholder=hint,
                autocomplete="off",
                list="types" if name == "type" else None,
            ),
        )
        for name, (label, hint) in _LABELS.items()
    ]
    kept = {name: first(view.request.query, name) for name in ("status", "only", "sort")}
    types = sorted({view.request.name_of(task) for task in found})
    form = tag.form(
        [hidden(name, value) for name, value in kept.items() if value],
        fields,
        tag.datalist([tag.option(value=each) for each in types], id="types"),
        button("Show"),
        view.link_to_list("Clear") if chosen else None,
        method="get",
        action=view.link("tasks"),
        class_="filters",
        role="search",
    )
    active = ", ".join(f"{name} {chosen[name]}" for name in _LABELS if name in chosen)
    # The script folds them on a phone.
    return tag.details(tag.summary(f"Filters: {active}" if active else "Filters"), form, open=True)


def _list(view: View, found: Sequence[Task], chosen: Mapping[str, str], order: Order) -> Markup:
    now = view.queue.now()
    may_change = view.request.viewer.may_change
    rows = [
        (
            *([_checkbox(task, view.request.name_of(task))] if may_change else []),
            widgets.state(task),
            view.link_to_task(task.id, wrappable(view.request.name_of(task))),
            tag.code(short_id(task.id)),
            ago(task.updated_at, timing.as_of(task, now)),
            _span(timing.waited(task, now)),
            _span(timing.ran(task, now)),
            f"{task.attempt} of {task.max_retries + 1}",
            ago(task.expires_at, now),
            _details(task, now),
        )
        for task in found
    ]
    header = ("Status", "Type", "Id", "Changed", "Waited", "Ran", "Attempt", "Deadline", "Input")
    columns = ("Select", *header) if may_change else header
    shown = widgets.table("Tasks", columns, rows, empty="No tasks match.", order=order)
    if not (found and may_change):
        return shown
    return tag.form(shown, _action_bar(chosen), method="get", action=view.link("change"))


def _span(span: timedelta | None) -> str | None:
    return None if span is None else format_duration(span)


def _checkbox(task: Task, name: str) -> Markup:
    label = f"Select {name} {short_id(task.id)}"
    # Browsers that complete forms tick the same row again on the way back, whichever task it has.
    return tag.input(
        type="checkbox", name="id", value=task.id, aria_label=label, autocomplete="off"
    )


def _details(task: Task, now: datetime) -> Markup:
    """Return the last cell of a row: the input, and any due time, reason or error."""
    is_early = task.status is TaskStatus.PENDING and not timing.is_due(task, now)
    given = without_unread(task).input
    if task.name != task.task_type and isinstance(given, dict):  # the function has its own column
        given = {name: given[name] for name in ("args", "kwargs") if given.get(name)} or None
    reason = task.cancel_reason
    return markup(
        None if given is None else tag.code(texts.payload(given)[:MAX_INPUT_SHOWN]),
        tag.div("due ", ago(task.available_at, now), class_="note") if is_early else None,
        tag.div(f"expired: {task.expiry_reason}", class_="note") if task.expiry_reason else None,
        tag.div(reason[:MAX_ERROR_SHOWN], class_="note") if reason else None,
        tag.div(task.last_error[:MAX_ERROR_SHOWN], class_="error") if task.last_error else None,
    )


def _action_bar(chosen: Mapping[str, str]) -> Markup:
    status = chosen.get("status")
    possible = [name for name, each in ACTIONS.items() if status is None or status in each.statuses]
    return tag.div(
        _choice("selected", "selected", checked=True),
        _choice("all", "all that match the filters"),
        [hidden(name, value) for name, value in chosen.items()],
        map(widgets.action_button, possible),
        class_="bar",
        role="group",
        aria_label="Change tasks",
    )


def _choice(value: str, label: str, *, checked: bool = False) -> Markup:
    return tag.label(tag.input(type="radio", name="which", value=value, checked=checked), label)


def _pagination(view: View, page: int, *, has_more: bool) -> Markup:
    return tag.nav(
        tag.a("← Newer", href=view.request.again(page=str(page - 1))) if page > 1 else None,
        tag.span(f"Page {page}") if page > 1 or has_more else None,
        tag.a("Older →", href=view.request.again(page=str(page + 1))) if has_more else None,
        aria_label="Pages",
    )
