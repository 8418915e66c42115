"""The pages that change tasks: a single task at once, or several after a confirmation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from itertools import islice
from typing import Any

from attrs import evolve

from buquet.client.change.actions import action_named
from buquet.client.change.update import ChangeReport, expired_notice
from buquet.client.query.selection import Selection
from buquet.core import texts
from buquet.core.model import Task, TaskStatus
from buquet.core.times import parse_duration, rfc3339
from buquet.dashboard import filters, widgets
from buquet.dashboard.markup import Markup, markup, tag
from buquet.dashboard.page import Page, Parameters, Redirect, first_value
from buquet.dashboard.widgets import View, action_label, button, hidden_field, short_id, warning
from buquet.errors import BuquetError, InvalidOptions, StoreError

TASKS_PER_CHUNK = 250
"""How many tasks are changed between two checks of `MAX_BULK_CHANGE_SECONDS`."""

MAX_BULK_CHANGE_SECONDS = 10.0
"""How long a bulk change runs before it stops, and the page offers to continue."""

MAX_TASKS_COUNTED = 1_000
MAX_REQUESTS_FOR_COUNT = 300
"""How many store requests a confirmation page may make to count its tasks."""

MODIFIED_TIME_TOLERANCE = timedelta(seconds=1)
"""The allowance for clock differences when a bulk change leaves out the tasks that changed after
its confirmation page was shown."""

ARCHIVE_NOTE = "The originals are archived, which removes them from this list."


MAX_ERRORS_SHOWN = 20


class ChangeRequest:
    """A request to apply an action to some tasks, from a form or from a URL's query.

    Raises:
        InvalidOptions: if it names no action, or no tasks.
    """

    def __init__(self, view: View, form: Parameters) -> None:
        self._view = view
        self._name = first_value(form, "do")
        self._action = action_named(self._name)
        self._filters = filters.from_parameters(form)
        now = view.queue.now()
        self._asked_at = filters.parse_time(first_value(form, "asked_at"), now) or now
        """When the confirmation page was shown."""
        self._ttl = first_value(form, "ttl").strip()
        """The new deadline for replayed or resubmitted tasks, as typed."""
        self._deadline = _parse_ttl_option(self._ttl)
        self._with_dependents = "dependents" in form
        is_all = form.get("which") == ["all"]
        self._ids = None if is_all else tuple(dict.fromkeys(form.get("id", ())))
        """The tasks that were selected; None for all that match the filters."""
        if self._ids == ():
            raise InvalidOptions("No tasks are selected. Go back, and select some.")
        self._is_from_task_page = "which" not in form
        self._archives = self._action.makes_copies and is_all
        """Whether the originals are archived, so that a repeat continues with the other tasks."""
        self._expired_count = 0
        """How many overdue tasks the change has expired as a side effect."""
        self._selection = self._build_selection(now)

    def _build_selection(self, now: datetime) -> Selection:
        view = self._view
        action = self._action
        selection = filters.selection(view, self._filters, self._asked_at, action.default_statuses)
        if action.selects_only_not_yet_due:
            selection = evolve(selection, due_after=now)
        # Leave out tasks that have changed since the confirmation page was shown.
        latest = min(self._asked_at, now) + MODIFIED_TIME_TOLERANCE
        return evolve(selection, until=min(selection.until or latest, latest))

    def confirmation(self) -> Page:
        """Return the page that asks to confirm the change."""
        number = texts.count(len(self._ids), "task") if self._ids else self._task_count_text()
        back = self._view.link_to_list("Back", **self._filters)
        if number == texts.count(0, "task"):
            title = f"No tasks to {action_label(self._name).lower()}"
            late = self._view.queue.inspector.count_late(self._selection)
            late_warning = widgets.late_tasks_warning(late)
            return Page(title=title, body=markup(late_warning, self._describe_tasks(), tag.p(back)))
        verb, _, adverb = action_label(self._name).partition(" ")
        label = f"{verb} {number} {adverb}".strip()
        form = self._view.form(
            self._hidden_fields(self._ids),
            deadline_field() if self._action.accepts_new_deadline else None,
            replay_dependents_checkbox() if "dependents" in self._action.options else None,
            button(label, name="do", value=self._name, class_="sure"),
            back,
            to="change",
        )
        archive_note = tag.p(ARCHIVE_NOTE) if self._archives else None
        body = markup(tag.p(self._action.meaning), archive_note, self._describe_tasks(), form)
        return Page(title=f"{label}?", body=body)

    def _task_count_text(self) -> str:
        """Return the number of matching tasks as text, or a lower bound if there are many."""
        search = self._view.queue.inspector.tasks(self._selection, MAX_REQUESTS_FOR_COUNT)
        number = sum(1 for _ in islice(search, MAX_TASKS_COUNTED))
        is_all = number < MAX_TASKS_COUNTED and not search.is_truncated
        return texts.count(number, "task") if is_all else f"{number:,} tasks or more"

    def _describe_tasks(self) -> Markup:
        if self._ids is not None:
            return tag.p("Tasks: ", ", ".join(map(short_id, self._ids)))
        named = {name.capitalize(): text for name, text in self._filters.items()}
        statuses = ", ".join(sorted(self._selection.statuses))
        listed = widgets.definition_list(named | {"Status": statuses})
        return markup(listed, warning(self._selection.notice))

    def _hidden_fields(self, ids: Sequence[str] | None) -> Markup:
        """Return the hidden form fields that select the tasks: `ids`, or else the filters."""
        return markup(
            hidden_field("which", "selected" if ids else "all"),
            hidden_field("asked_at", rfc3339(self._asked_at)),
            (hidden_field("id", each) for each in ids or ()),
            (hidden_field(name, text) for name, text in self._filters.items()),
        )

    def apply(self) -> Page | Redirect:
        """Change the tasks. Return a result page, or for a form on a task's page, a redirect.

        Raises:
            BuquetError: if the form is from the page of a task that does not allow the action.
        """
        if not (self._is_from_task_page and self._ids and len(self._ids) == 1):
            return self._apply_in_chunks()
        report = self._apply_to(self._ids)
        if report.errors and report.changed:  # some of its dependents were refused
            return self._result_page(report.changed, report.errors)
        if report.errors:
            raise next(iter(report.errors.values()))
        task_id = report.changed[0].id if report.changed else self._ids[0]
        return Redirect(self._view.link("tasks", task_id))

    def _apply_in_chunks(self) -> Page:
        queue = self._view.queue
        end = queue.store.clock.monotonic() + MAX_BULK_CHANGE_SECONDS
        ids = iter(self._ids or self._action.ids_in_order(queue.inspector.tasks(self._selection)))
        changed: list[Task] = []
        errors: dict[str, BuquetError] = {}
        while chunk := list(islice(ids, TASKS_PER_CHUNK)):
            report = self._apply_to(chunk)
            changed += report.changed
            errors |= report.errors
            has_failed = any(isinstance(each, StoreError) for each in report.errors.values())
            if has_failed or queue.store.clock.monotonic() >= end:
                untried = tuple(ids) if self._ids else None
                if len(chunk) == TASKS_PER_CHUNK and untried != ():
                    return self._result_page(changed, errors, self._continue_form(untried))
                break
        return self._result_page(changed, errors)

    def _apply_to(self, ids: Sequence[str]) -> ChangeReport:
        offered = {**self._deadline, "archive": self._archives, "dependents": self._with_dependents}
        options: Any = {name: offered[name] for name in offered if name in self._action.options}
        by = self._view.request.viewer.name
        queue = self._view.queue
        with queue.inspector.collecting_expired_ids() as expired_ids:
            report = queue.change_many(self._name, ids, by=by, **options)
        if self._name == "expire":  # these tasks are the result, not a side effect
            expired_ids.difference_update(ids)
        self._expired_count += len(expired_ids)
        return report

    def _continue_form(self, untried: Sequence[str] | None) -> Markup | None:
        return self._view.form(
            tag.p("There may be more tasks to change."),
            self._hidden_fields(untried),
            hidden_field("ttl", self._ttl) if self._ttl else None,
            hidden_field("dependents", "on") if self._with_dependents else None,
            button("Continue", name="do", value=self._name),
            to="change",
        )

    def _result_page(
        self, changed: Sequence[Task], errors: Mapping[str, BuquetError], form: Markup | None = None
    ) -> Page:
        done = self._action.done
        running = sum(task.status is TaskStatus.RUNNING for task in changed)
        stopping = f"{texts.count(running, 'task')} still running, and asked to stop."
        items = [tag.li(each) for each in islice(errors.values(), MAX_ERRORS_SHOWN)]
        return Page(
            title=f"{texts.count(len(changed), 'task')} {done}",
            body=markup(
                tag.p(stopping) if running else None,
                tag.p(expired_notice(self._expired_count)) if self._expired_count else None,
                tag.h2(f"{texts.count(len(errors), 'task')} not {done}") if errors else None,
                widgets.partial_list(items, len(errors)) if errors else None,
                form,
                tag.p(self._view.link_to_list("Back to the tasks", **self._filters)),
            ),
        )


def _parse_ttl_option(ttl: str) -> dict[str, timedelta | None]:
    """Parse the deadline field. If it is empty, the function's own deadline applies."""
    if not ttl:
        return {}
    return {"ttl": None if ttl.lower() == "none" else parse_duration(ttl)}


def deadline_field() -> Markup:
    """Return the field for a new deadline."""
    return tag.label(
        "New deadline", tag.input(name="ttl", placeholder="e.g. 1h, or none", autocomplete="off")
    )


def replay_dependents_checkbox() -> Markup:
    """Return the "Replay dependents" checkbox."""
    return tag.label(tag.input(type="checkbox", name="dependents"), "Replay dependents too")
