"""Changes tasks: a single task at once, and several after a confirmation."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import islice
from typing import Any

from attrs import define, evolve, field, frozen

from buquet.client.change.actions import Action, action_named
from buquet.client.change.update import ChangeReport
from buquet.client.query.selection import Selection
from buquet.core import texts
from buquet.core.model import Task, TaskStatus
from buquet.core.times import parse_duration, rfc3339
from buquet.dashboard import filters
from buquet.dashboard.markup import Markup, markup, tag
from buquet.dashboard.page import Page, Redirect
from buquet.dashboard.widgets import View, button, facts, hidden, label_of, notice, short_id
from buquet.errors import BuquetError, InvalidOptions, StoreError

CHUNK_SIZE = 250
"""How many tasks are changed between two checks of `TIME_LIMIT`."""

TIME_LIMIT = 10.0
"""Seconds after which a bulk change stops, and the page offers to continue."""

MAX_COUNTED = 1_000
MAX_REQUESTS = 300
"""The most tasks counted, and the most requests made, for a confirmation page."""

CLOCK_TOLERANCE = timedelta(seconds=1)
"""How far a task's time of change may be ahead of this process's clock."""

ARCHIVE_NOTE = "The originals are archived, which removes them from this list."

NO_TASKS = texts.count(0, "task")

MAX_ERRORS_SHOWN = 20

Form = Mapping[str, Sequence[str]]


def change(view: View, form: Form) -> Page | Redirect:
    """Apply the change that a form requests.

    Raises:
        InvalidOptions: if it names no change, or no tasks.
        BuquetError: if it comes from the page of a task that can't be changed so.
    """
    wanted = _ChangeForm.of(view, form)
    if "which" not in form and wanted.ids and len(wanted.ids) == 1:
        return _change_one(view, wanted)
    return _outcome(view, wanted, _change_many(view, wanted))


def confirmation(view: View) -> Page:
    """Return the page that asks to confirm the change in the URL.

    Raises:
        InvalidOptions: if it names no change, or no tasks.
    """
    wanted = _ChangeForm.of(view, view.request.query)
    number = texts.count(len(wanted.ids), "task") if wanted.ids else _count(view, wanted)
    verb, _, adverb = label_of(wanted.name).partition(" ")
    label = f"{verb} {number} {adverb}".strip()
    back = tag.a("Back", href=view.link("tasks", **wanted.chosen))
    if number == NO_TASKS:
        return Page(
            title=f"No tasks to {label_of(wanted.name).lower()}",
            body=markup(wanted.description(), tag.p(back)),
        )
    return Page(
        title=f"{label}?",
        body=markup(
            tag.p(wanted.action.meaning),
            tag.p(ARCHIVE_NOTE) if wanted.archives else None,
            wanted.description(),
            view.form(
                wanted.tasks(),
                deadline_field() if wanted.action.has_deadline else None,
                dependents_field() if "dependents" in wanted.action.options else None,
                button(label, name="do", value=wanted.name, class_="sure"),
                back,
                to="change",
            ),
        ),
    )


@frozen
class _ChangeForm:
    """A parsed request to change tasks."""

    name: str
    action: Action
    ttl: str
    """The new deadline for replayed or resubmitted tasks, as typed."""
    ids: tuple[str, ...] | None
    """The tasks that were selected; None for all that match the filters."""
    chosen: Mapping[str, str]
    """The filters, by name."""
    asked_at: datetime
    """When the confirmation page was shown."""
    selection: Selection
    dependents: bool

    @classmethod
    def of(cls, view: View, form: Form) -> _ChangeForm:
        name = form.get("do", [""])[0]
        action, chosen, now = action_named(name), filters.given(form), view.queue.now()
        asked_at = filters.time(form.get("asked_at", [""])[0], now) or now
        ttl = form.get("ttl", [""])[0].strip()
        is_all = form.get("which") == ["all"]
        _deadline(ttl)  # refuse a wrong one even if no task matches
        ids = None if is_all else tuple(dict.fromkeys(form.get("id", ())))
        if ids == ():
            raise InvalidOptions("No tasks are selected. Go back, and select some.")
        selection = filters.selection(
            view.queue, view.request, chosen, asked_at, action.default_statuses
        )
        if action.is_for_later:
            selection = evolve(selection, due_after=now)
        # Leave out tasks that have changed since the confirmation page was shown.
        latest = min(asked_at, now) + CLOCK_TOLERANCE
        until = min(selection.until or latest, latest)
        return cls(
            name,
            action,
            ttl,
            ids,
            chosen,
            asked_at,
            evolve(selection, until=until),
            "dependents" in form,
        )

    @property
    def archives(self) -> bool:
        """Whether the originals are archived, so that a repeat continues with the other tasks."""
        return self.action.makes_copies and self.ids is None

    def apply(self, view: View, ids: Sequence[str]) -> ChangeReport:
        """Change these tasks."""
        offered: dict[str, Any] = {
            **_deadline(self.ttl),
            "archive": self.archives,
            "dependents": self.dependents,
        }
        options = {name: value for name, value in offered.items() if name in self.action.options}
        return view.queue.change_many(self.name, ids, by=view.request.viewer.name, **options)

    def tasks(self) -> Markup:
        """Return hidden fields that select the same tasks."""
        return markup(
            hidden("which", "selected" if self.ids else "all"),
            hidden("asked_at", rfc3339(self.asked_at)),
            (hidden("id", each) for each in self.ids or ()),
            (hidden(name, text) for name, text in self.chosen.items()),
        )

    def description(self) -> Markup:
        """Return a description of the selected tasks."""
        if self.ids is not None:
            return tag.p("Tasks: ", ", ".join(map(short_id, self.ids)))
        named = {name.capitalize(): text for name, text in self.chosen.items()}
        statuses = ", ".join(sorted(self.selection.statuses))
        return markup(facts(named | {"Status": statuses}), notice(self.selection.notice))


def _deadline(ttl: str) -> dict[str, timedelta | None]:
    """Parse the deadline field. If it is empty, the function's own deadline applies."""
    return {"ttl": None if ttl.lower() == "none" else parse_duration(ttl)} if ttl else {}


def _change_one(view: View, wanted: _ChangeForm) -> Page | Redirect:
    report = wanted.apply(view, wanted.ids or ())
    if report.errors and report.changed:  # some of its dependents were refused
        return _outcome(view, wanted, _Result(list(report.changed), dict(report.errors)))
    for error in report.errors.values():
        raise error
    return Redirect(
        view.link("tasks", report.changed[0].id if report.changed else (wanted.ids or ())[0])
    )


def deadline_field() -> Markup:
    """Return the field for a new deadline."""
    return tag.label(
        "New deadline", tag.input(name="ttl", placeholder="e.g. 1h, or none", autocomplete="off")
    )


def dependents_field() -> Markup:
    """Return the "Replay dependents" checkbox."""
    return tag.label(tag.input(type="checkbox", name="dependents"), "Replay dependents too")


def _count(view: View, wanted: _ChangeForm) -> str:
    """Return the number of matching tasks as text, or a lower bound if there are many."""
    search = view.queue.inspector.tasks(wanted.selection, MAX_REQUESTS)
    number = sum(1 for _ in islice(search, MAX_COUNTED))
    is_all = number < MAX_COUNTED and not search.is_cut
    return texts.count(number, "task") if is_all else f"{number:,} tasks or more"


@define
class _Result:
    """The result of a bulk change."""

    changed: list[Task] = field(factory=list)
    errors: dict[str, BuquetError] = field(factory=dict)
    is_over: bool = True
    """Whether all selected tasks were tried."""
    untried: tuple[str, ...] | None = None
    """The selected tasks that are left; None if filters find the tasks."""


def _change_many(view: View, wanted: _ChangeForm) -> _Result:
    clock, done = view.queue.store.clock, _Result()
    end = clock.monotonic() + TIME_LIMIT
    found: Iterable[str] = wanted.ids or wanted.action.ids_in_order(
        view.queue.inspector.tasks(wanted.selection)
    )
    ids = iter(found)
    while some := list(islice(ids, CHUNK_SIZE)):
        report = wanted.apply(view, some)
        done.changed += report.changed
        done.errors |= report.errors
        has_failed = any(isinstance(each, StoreError) for each in report.errors.values())
        if has_failed or clock.monotonic() >= end:
            done.untried = tuple(ids) if wanted.ids else None
            done.is_over = len(some) < CHUNK_SIZE or done.untried == ()
            break
    return done


def _outcome(view: View, wanted: _ChangeForm, done: _Result) -> Page:
    errors = [tag.li(each) for each in list(done.errors.values())[:MAX_ERRORS_SHOWN]]
    left = len(done.errors) - len(errors)
    asked = sum(task.status is TaskStatus.RUNNING for task in done.changed)
    again = view.form(
        tag.p("There may be more tasks to change."),
        evolve(wanted, ids=done.untried).tasks(),
        hidden("ttl", wanted.ttl) if wanted.ttl else None,
        hidden("dependents", "on") if wanted.dependents else None,
        button("Continue", name="do", value=wanted.name),
        to="change",
    )
    return Page(
        title=f"{texts.count(len(done.changed), 'task')} {wanted.action.done}",
        body=markup(
            tag.p(f"{texts.count(asked, 'task')} still running, and asked to stop.")
            if asked
            else None,
            tag.h2(f"{texts.count(len(done.errors), 'task')} not {wanted.action.done}")
            if errors
            else None,
            tag.ul(errors, tag.li(f"and {left:,} more") if left else None) if errors else None,
            None if done.is_over else again,
            tag.p(tag.a("Back to the tasks", href=view.link("tasks", **wanted.chosen))),
        ),
    )
