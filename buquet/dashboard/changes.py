"""The pages that change tasks: a single task at once, or several after a confirmation."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import chain, islice
from typing import Any

from attrs import evolve

from buquet.client.change.actions import action_named
from buquet.client.change.resubmit import ORIGINAL_TTL
from buquet.client.change.update import ChangeReport, expired_notice
from buquet.client.query.selection import Selection
from buquet.core import texts
from buquet.core.model import Task, TaskStatus
from buquet.core.times import parse_duration, rfc3339
from buquet.core.transitions import copy_id_of
from buquet.dashboard import filters, widgets
from buquet.dashboard.counted import Counted, read_tasks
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
"""The allowance for clock differences when a bulk change leaves out the uncounted tasks that
changed after its confirmation page was shown."""

ARCHIVE_NOTE = (
    "The originals are archived, and link to their copies. Each copy gets its original's time to "
    "live, unless you enter a new deadline."
)

MAX_ERRORS_SHOWN = MAX_TASKS_COUNTED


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
        self._counted = Counted.parse(first_value(form, "counted"))
        self._has_uncounted = is_all and "all_counted" not in form
        """Whether there may be more matches than the confirmation page has counted."""
        self._expired_count = 0
        """How many overdue tasks the change has expired as a side effect."""
        self._ordered_count = 0
        """How many tasks a replay leaves out, since they have an order key."""
        self._selection = self._build_selection(now)

    def _build_selection(self, now: datetime) -> Selection:
        view = self._view
        action = self._action
        selection = filters.selection(view, self._filters, self._asked_at, action.default_statuses)
        return evolve(selection, due_after=now) if action.selects_only_not_yet_due else selection

    def confirmation(self) -> Page:
        """Return the page that asks to confirm the change."""
        number = self._count()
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
        archive_note = tag.p(ARCHIVE_NOTE) if self._action.makes_copies else None
        body = markup(tag.p(self._action.meaning), archive_note, self._describe_tasks(), form)
        return Page(title=f"{label}?", body=body)

    def _count(self) -> str:
        """Note the tasks to change. Return their number, or a lower bound if there are many."""
        if self._ids:
            found = list(read_tasks(self._view.queue, self._ids))
            self._counted = Counted.of(filter(self._takes, found))
            left_out = {task.id for task in found}.difference(self._counted.versions)
            self._ids = tuple(each for each in self._ids if each not in left_out)
            return texts.count(len(self._ids), "task")
        search = self._view.queue.inspector.tasks(self._selection, MAX_REQUESTS_FOR_COUNT)
        self._counted = Counted.of(filter(self._takes, islice(search, MAX_TASKS_COUNTED)))
        number = len(self._counted.versions)
        self._has_uncounted = (
            number + self._ordered_count == MAX_TASKS_COUNTED or search.is_truncated
        )
        return f"{number:,} tasks or more" if self._has_uncounted else texts.count(number, "task")

    def _takes(self, task: Task) -> bool:
        """Return False for an ordered task in a replay, which would refuse it, and count it."""
        if self._name == "replay" and task.order_key:
            self._ordered_count += 1
            return False
        return True

    def _describe_tasks(self) -> Markup:
        ordered = texts.count(self._ordered_count, "task has", "tasks have")
        text = f"{ordered} an order key, and can't be replayed. Use Resubmit for those."
        return markup(warning(text) if self._ordered_count else None, self._describe_selection())

    def _describe_selection(self) -> Markup | None:
        if self._ids is not None:
            return tag.p("Tasks: ", ", ".join(map(short_id, self._ids))) if self._ids else None
        named = {name.replace("_", " ").capitalize(): text for name, text in self._filters.items()}
        statuses = ", ".join(sorted(self._selection.statuses))
        listed = widgets.definition_list(named | {"Status": statuses})
        return markup(listed, warning(self._selection.notice))

    def _hidden_fields(self, ids: Sequence[str] | None, done: Collection[str] = ()) -> Markup:
        """Return the hidden form fields that select the tasks: `ids`, or else the filters."""
        return markup(
            hidden_field("which", "selected" if ids else "all"),
            hidden_field("asked_at", rfc3339(self._asked_at)),
            hidden_field("counted", self._counted.as_text(without=done)),
            None if ids or self._has_uncounted else hidden_field("all_counted", "on"),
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
        if copy_id := self._copy_since_page_was_shown():
            return Redirect(self._view.link("tasks", copy_id))
        report = self._apply_to(self._ids)
        if report.errors and report.changed:  # some of its dependents were refused
            return self._result_page(report.changed, report.errors)
        if report.errors:
            raise next(iter(report.errors.values()))
        task_id = report.changed[0].id if report.changed else self._ids[0]
        return Redirect(self._view.link("tasks", task_id))

    def _copy_since_page_was_shown(self) -> str | None:
        """Return the copy that this form has already made, if it is being sent again."""
        versions = self._counted.versions if self._action.makes_copies else {}
        for task in read_tasks(self._view.queue, versions):
            if task.version != versions[task.id]:
                return copy_id_of(task)
        return None

    def _apply_in_chunks(self) -> Page:
        clock = self._view.queue.store.clock
        end = clock.monotonic() + MAX_BULK_CHANGE_SECONDS
        selection = None if self._ids else self._selection
        counted, errors = self._counted.check(self._view.queue, self._action, selection)
        done = set(errors)
        ids = self._ids_to_change(counted)
        changed: list[Task] = []
        while chunk := list(islice(ids, TASKS_PER_CHUNK)):
            report = self._apply_to(chunk)
            changed += report.changed
            errors |= report.errors
            failed = {key for key, error in report.errors.items() if isinstance(error, StoreError)}
            done |= set(chunk) - failed
            if failed or clock.monotonic() >= end:
                left = tuple(each for each in self._ids if each not in done) if self._ids else None
                if len(chunk) == TASKS_PER_CHUNK and left != ():
                    return self._result_page(changed, errors, self._continue_form(left, done))
                break
        return self._result_page(changed, errors)

    def _ids_to_change(self, counted: Sequence[Task]) -> Iterator[str]:
        """Iterate over the ids of the counted tasks, and of any others that were asked for."""
        known = self._counted.versions
        if self._ids:
            others = (task_id for task_id in self._ids if task_id not in known)
            return chain(self._action.ids_in_order(counted), others)
        return self._action.ids_in_order(chain(counted, self._uncounted_matches()))

    def _uncounted_matches(self) -> Iterator[Task]:
        if not self._has_uncounted:
            return
        queue = self._view.queue
        # Leave out tasks that have changed since the confirmation page was shown.
        latest = min(self._asked_at, queue.now()) + MODIFIED_TIME_TOLERANCE
        unchanged = evolve(self._selection, until=min(self._selection.until or latest, latest))
        found = queue.inspector.tasks(unchanged)
        yield from (
            task for task in found if task.id not in self._counted.versions and self._takes(task)
        )

    def _apply_to(self, ids: Sequence[str]) -> ChangeReport:
        # Archiving an original keeps a repeated request from making a second copy.
        usual = {"ttl": ORIGINAL_TTL} if self._action.makes_copies else {}
        offered = {**usual, **self._deadline, "archive": True, "dependents": self._with_dependents}
        options: Any = {name: offered[name] for name in offered if name in self._action.options}
        queue = self._view.queue
        with queue.inspector.collecting_expired_ids() as expired_ids:
            report = queue.change_many(self._name, ids, **options)
        if self._name == "expire":  # these tasks are the result, not a side effect
            expired_ids.difference_update(ids)
        self._expired_count += len(expired_ids)
        return report

    def _continue_form(self, left: Sequence[str] | None, done: Collection[str]) -> Markup | None:
        return self._view.form(
            tag.p("There may be more tasks to change."),
            self._hidden_fields(left, done),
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
        list_url = self._view.link("tasks", **self._filters)
        return Page(
            title=f"{texts.count(len(changed), 'task')} {done}",
            body=markup(
                tag.p(stopping) if running else None,
                tag.p(expired_notice(self._expired_count)) if self._expired_count else None,
                tag.h2(f"{texts.count(len(errors), 'task')} not {done}") if errors else None,
                widgets.partial_list(items, len(errors)) if errors else None,
                form,
                # The script makes this the page's address, so that a reload sends no form.
                tag.p(tag.a("Back to the tasks", href=list_url, data_on_reload=True)),
            ),
        )


def _parse_ttl_option(ttl: str) -> dict[str, timedelta | None]:
    """Parse the deadline field. If it is empty, no new deadline is chosen."""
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
