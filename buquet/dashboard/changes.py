"""The pages that change tasks: a single task at once, or several after a confirmation."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import chain, islice
from typing import Any

from attrs import evolve

from buquet.client.change.actions import action_named
from buquet.client.change.resubmit import ORIGINAL_TTL
from buquet.client.change.update import ChangeReport, expired_notice
from buquet.client.query.selection import Selection
from buquet.client.queue import Queue
from buquet.core import keys, texts
from buquet.core.model import Task, TaskStatus
from buquet.core.times import later, parse_duration, rfc3339
from buquet.core.transitions import copy_id_of
from buquet.dashboard import filters, widgets
from buquet.dashboard.counted import Counted, read_batches, read_tasks
from buquet.dashboard.markup import Markup, markup, tag
from buquet.dashboard.page import Page, Parameters, Redirect, blaming, first_value
from buquet.dashboard.widgets import (
    View,
    action_label,
    button,
    error_text,
    hidden_field,
    short_id,
    warning,
)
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
MAX_LINKS_SHOWN = 50
MAX_DEPENDENTS_COUNTED = 100

_ANY_DEADLINE = timedelta(days=1)
"""Stands in a dry run for the deadline that the user has yet to enter."""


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
        self._with_dependents = "dependents" in form
        is_all = form.get("which") == ["all"]
        self._ids = None if is_all else tuple(dict.fromkeys(form.get("id", ())))
        """The tasks that were selected; None for all that match the filters."""
        if self._ids == ():
            raise InvalidOptions("No tasks are selected. Tick some, or choose all that match.")
        self._is_from_task_page = "which" not in form
        self._counted = Counted.parse(first_value(form, "counted"))
        self._has_uncounted = is_all and "all_counted" not in form
        """Whether there may be more matches than the confirmation page has counted."""
        self._expired_count = 0
        """How many overdue tasks the change has expired as a side effect."""
        self._selection = self._build_selection(now)

    def _build_selection(self, now: datetime) -> Selection:
        view = self._view
        action = self._action
        selection = filters.selection(view, self._filters, self._asked_at, action.default_statuses)
        if selection.retrying and TaskStatus.RUNNING in action.statuses:
            # A task that is in the middle of a retry would otherwise go on retrying.
            return evolve(selection, statuses=frozenset(action.statuses))
        return evolve(selection, due_after=now) if action.selects_only_not_yet_due else selection

    def confirmation(self) -> Page:
        """Return the page that asks to confirm the change."""
        found = self._find()
        counted, left_out = self._count(found)
        choices = [(counted, "")]
        notices = [self._selection.notice, self._copies_notice(found, counted)]
        if self._action.ends_tasks:
            notices.append(self._cascade_notice(counted))
        if overdue := self._overdue(found.values()):
            with_deadline, left_out = self._count(found, ttl=_ANY_DEADLINE)
            if len(with_deadline.versions) > len(counted.versions):
                choices.append((with_deadline, "with a new deadline"))
                notices.append(_overdue_text(len(overdue)))
        choices = [choice for choice in choices if choice[0].versions or self._has_uncounted]
        described = self._describe_selection(choices[-1][0] if choices else counted)
        details = markup(map(warning, notices), described, self._left_out_list(left_out))
        back = tag.p(self._view.link_to_list("Back", **self._filters))
        if not choices:
            title = f"No tasks to {action_label(self._name).lower()}"
            late = widgets.late_tasks_warning(
                self._view.queue.inspector.count_late(self._selection)
            )
            return Page(title=title, body=markup(late, details, back))
        forms = [self._form(*choice, is_last=choice is choices[-1]) for choice in choices]
        archive_note = tag.p(ARCHIVE_NOTE) if self._action.makes_copies else None
        body = markup(tag.p(self._action.meaning), archive_note, details, forms, back)
        return Page(title=f"{self._label(*choices[0])}?", body=body)

    def _label(self, counted: Counted, ending: str) -> str:
        verb, _, adverb = action_label(self._name).partition(" ")
        size = len(counted.versions)
        number = f"{size:,} tasks or more" if self._has_uncounted else texts.count(size, "task")
        return f"{verb} {number} {adverb or ending}".strip()

    def _form(self, counted: Counted, ending: str, *, is_last: bool) -> Markup | None:
        view = self._view
        dependents = self._count_dependents(counted) if "dependents" in self._action.options else 0
        label = "dependents" if self._has_uncounted else texts.count(dependents, "dependent")
        box = replay_dependents_checkbox(view, label)
        return view.form(
            self._hidden_fields(self._ids and tuple(counted.versions), counted.as_text()),
            deadline_field(view) if is_last and self._action.accepts_new_deadline else None,
            box if dependents or (self._has_uncounted and self._name == "replay") else None,
            button(self._label(counted, ending), name="do", value=self._name, class_="sure"),
        )

    def _find(self) -> dict[str, Task]:
        """Read the selected tasks, or the first matches, by id."""
        if self._ids:
            return {task.id: task for task in read_tasks(self._view.queue, self._ids)}
        search = self._view.queue.inspector.tasks(self._selection, MAX_REQUESTS_FOR_COUNT)
        found = {task.id: task for task in islice(search, MAX_TASKS_COUNTED)}
        self._has_uncounted = len(found) == MAX_TASKS_COUNTED or search.is_truncated
        return found

    def _count(self, found: Mapping[str, Task], **options: Any) -> tuple[Counted, dict[str, str]]:
        """Return the tasks that a dry run changes, and why each of the others is left out."""
        ids = self._ids or tuple(found)
        report = self._view.queue.change_many(self._name, ids, dry_run=True, **options)
        left_out = {}
        for task_id, error in report.errors.items():
            if isinstance(error, StoreError):
                raise error
            left_out[task_id] = error_text(error).replace(f"Task {task_id!r}", "It")
        for task in report.changed:
            old = found.get(task.id)
            if old and old.version == task.version and not self._action.makes_copies:
                left_out[task.id] = f"It is already {_state_in_words(task)}."
        return Counted.of(task for task in found.values() if task.id not in left_out), left_out

    def _count_dependents(self, counted: Counted) -> int:
        """Return how many more tasks a replay changes if it includes the dependents."""
        queue = self._view.queue
        ids = _ids_with_dependents(queue, counted.versions)
        report = queue.replay_many(ids, dry_run=True, dependents=True, ttl=_ANY_DEADLINE)
        return sum(task.id not in counted.versions for task in report.changed)

    def _cascade_notice(self, counted: Counted) -> str:
        """Say how many other tasks end with the counted ones, since they depend on them."""
        queue = self._view.queue
        ending = set(counted.versions)
        level = _ids_with_dependents(queue, ending)
        while level and len(ending) < len(counted.versions) + MAX_DEPENDENTS_COUNTED:
            found = queue.inspector.dependents(*level)
            strict = (task for task in found if task.on_dependency_failure != "run")
            new = (task.id for task in strict if task.is_waiting and task.id not in ending)
            level = list(islice(new, MAX_DEPENDENTS_COUNTED))
            ending.update(level)
        number = len(ending) - len(counted.versions)
        dependents = texts.count(number, "dependent task")
        more = " or more" if level or self._has_uncounted else ""
        return f"This also ends {dependents}{more}." if number else ""

    def _overdue(self, tasks: Iterable[Task]) -> list[Task]:
        """Return the tasks that a replay refuses unless they get a new deadline."""
        now = self._view.queue.now()
        return [
            task
            for task in tasks
            if self._name == "replay"
            and task.status in self._action.statuses
            and not (task.order_key or task.is_input_forgotten)
            and task.expires_at is not None
            and task.expires_at <= now
        ]

    def _copies_notice(self, found: Mapping[str, Task], counted: Counted) -> str:
        number = sum(bool(copy_id_of(found[task_id])) for task_id in counted.versions)
        text = f"{texts.count(number, 'task has', 'tasks have')} been resubmitted before."
        return text if number and self._action.makes_copies else ""

    def _left_out_list(self, reason_by_id: Mapping[str, str]) -> Markup | None:
        ids_by_reason: dict[str, list[str]] = {}
        for task_id, reason in reason_by_id.items():
            ids_by_reason.setdefault(reason, []).append(task_id)
        items = []
        for reason, (first, *others) in ids_by_reason.items():
            more = f" and {len(others):,} more like it" if others else ""
            items.append(
                tag.li(self._view.link_to_task(first, short_id(first)), more, ": ", reason)
            )
        heading = tag.h2(f"{texts.count(len(reason_by_id), 'task')} left out")
        listed = widgets.partial_list(items[:MAX_LINKS_SHOWN], len(items))
        return markup(heading, listed) if items else None

    def _describe_selection(self, counted: Counted) -> Markup | None:
        if self._ids is not None:
            ids = ", ".join(map(short_id, counted.versions))
            return tag.p("Tasks: ", ids) if ids else None
        named = {name.replace("_", " ").capitalize(): text for name, text in self._filters.items()}
        statuses = ", ".join(sorted(self._selection.statuses))
        return widgets.definition_list(named | {"Status": statuses})

    def _hidden_fields(self, ids: Sequence[str] | None, counted: str) -> Markup:
        """Return the hidden form fields that select the tasks: `ids`, or else the filters."""
        return markup(
            hidden_field("which", "selected" if ids else "all"),
            hidden_field("asked_at", rfc3339(self._asked_at)),
            hidden_field("counted", counted),
            None if ids or self._has_uncounted else hidden_field("all_counted", "on"),
            (hidden_field("id", each) for each in ids or ()),
            (hidden_field(name, text) for name, text in self._filters.items()),
        )

    def apply(self) -> Page | Redirect:
        """Change the tasks. Return a result page, or for a form on a task's page, a redirect.

        Raises:
            BuquetError: if the form is from the page of a task that does not allow the action.
        """
        self._check_deadline()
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

    def _check_deadline(self) -> None:
        """Refuse a deadline that is mistyped, or missing although a task needs one."""
        queue = self._view.queue
        with blaming("ttl"):
            ttl = self._deadline().get("ttl")
            if ttl is not None and later(queue.now(), ttl, what="This") <= queue.now():
                raise InvalidOptions("Enter a time to live above zero, such as 1h.")
            if ttl is None and self._name == "replay":
                tasks = list(read_tasks(queue, self._ids or self._counted.versions))
                if overdue := self._overdue(tasks):
                    raise InvalidOptions(f"{_overdue_text(len(overdue))} Enter one, such as 1h.")
                if self._ttl and any(task.expires_at for task in tasks):
                    raise InvalidOptions("A replay can't remove a deadline. Resubmit instead.")

    def _deadline(self) -> dict[str, timedelta | None]:
        """Parse the deadline field. If it is empty, no new deadline is chosen."""
        if not (self._ttl and self._action.accepts_new_deadline):
            return {}
        return {"ttl": None if self._ttl.lower() == "none" else parse_duration(self._ttl)}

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
        # A cancel is meant to stop its tasks, even those that have started or failed again since.
        selection = None if self._ids or self._name == "cancel" else self._selection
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
        yield from (task for task in found if task.id not in self._counted.versions)

    def _apply_to(self, ids: Sequence[str]) -> ChangeReport:
        # Archiving an original keeps a repeated request from making a second copy.
        usual = {"ttl": ORIGINAL_TTL} if self._action.makes_copies else {}
        offered = {
            **usual,
            **self._deadline(),
            "archive": True,
            "dependents": self._with_dependents,
        }
        options: Any = {name: offered[name] for name in offered if name in self._action.options}
        queue = self._view.queue
        with queue.inspector.collecting_expired_ids() as expired_ids:
            report = queue.change_many(self._name, ids, **options)
        if self._name == "expire":  # these tasks are the result, not a side effect
            expired_ids.difference_update(ids)
            report = self._with_cascaded(report)
        self._expired_count += len(expired_ids)
        return report

    def _with_cascaded(self, report: ChangeReport) -> ChangeReport:
        """Count a task as expired if the expiry of its dependency got to it a moment earlier."""
        refused = report.errors.keys() & self._counted.versions
        found = read_tasks(self._view.queue, refused)
        expired = {task.id: task for task in found if task.status is TaskStatus.EXPIRED}
        errors = {key: error for key, error in report.errors.items() if key not in expired}
        return ChangeReport(changed=(*report.changed, *expired.values()), errors=errors)

    def _continue_form(self, left: Sequence[str] | None, done: Collection[str]) -> Markup | None:
        return self._view.form(
            tag.p("There may be more tasks to change."),
            self._hidden_fields(left, self._counted.as_text(without=done)),
            hidden_field("ttl", self._ttl) if self._ttl else None,
            hidden_field("dependents", "on") if self._with_dependents else None,
            button("Continue", name="do", value=self._name),
        )

    def _result_page(
        self, changed: Sequence[Task], errors: Mapping[str, BuquetError], form: Markup | None = None
    ) -> Page:
        done = self._action.done
        running = sum(task.status is TaskStatus.RUNNING for task in changed)
        stopping = f"{texts.count(running, 'task')} still running, and asked to stop."
        items = [tag.li(error_text(each)) for each in islice(errors.values(), MAX_ERRORS_SHOWN)]
        view = self._view
        copies = [
            tag.li(view.link_to_task(task.id, task.name, " ", short_id(task.id)))
            for task in changed[:MAX_LINKS_SHOWN]
            if self._action.makes_copies
        ]
        back = tag.a(
            "Back to the tasks", href=view.link("tasks", **self._filters), data_on_reload=True
        )
        return Page(
            title=f"{texts.count(len(changed), 'task')} {done}",
            body=markup(
                (tag.h2("Copies"), widgets.partial_list(copies, len(changed))) if copies else None,
                tag.p(stopping) if running else None,
                tag.p(expired_notice(self._expired_count)) if self._expired_count else None,
                tag.h2(f"{texts.count(len(errors), 'task')} not {done}") if errors else None,
                widgets.partial_list(items, len(errors)) if errors else None,
                form,
                # The script makes this the page's address, so that a reload sends no form.
                tag.p(back),
            ),
        )


def _ids_with_dependents(queue: Queue, task_ids: Collection[str]) -> list[str]:
    """Leave out the tasks that can't have dependents, whose batches would be read one by one."""
    marked = {batch.id for batch in read_batches(queue, task_ids) if batch.marks}
    return [each for each in task_ids if keys.batch_id_of_task(each) in marked]


def _state_in_words(task: Task) -> str:
    if task.status is TaskStatus.RUNNING:
        return "asked to stop"
    return "due" if task.status is TaskStatus.PENDING else task.status


def _overdue_text(number: int) -> str:
    tasks = texts.count(
        number, "task is past its deadline, and needs", "tasks are past their deadlines, and need"
    )
    return f"{tasks} a new one."


def deadline_field(view: View) -> Markup:
    """Return the field for a new deadline."""
    typed = first_value(view.request.form or {}, "ttl")
    return view.text_field("New deadline", "ttl", typed or None, placeholder="e.g. 1h, or none")


def replay_dependents_checkbox(view: View, dependents: str = "dependents") -> Markup:
    """Return the "Replay dependents" checkbox."""
    box = tag.input(
        type="checkbox", name="dependents", checked="dependents" in (view.request.form or {})
    )
    return tag.label(box, f"Replay {dependents} too")
