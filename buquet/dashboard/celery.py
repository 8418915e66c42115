"""The pages and sections for a Celery app's calls, groups and chords."""

import shlex
from http import HTTPStatus

from buquet.client import hints
from buquet.client.query.celery_lookup import Call, CeleryLookup, Group, summary
from buquet.core import celery_calls, celery_canvas, celery_states
from buquet.core.model import Task, TaskStatus
from buquet.dashboard import budget, widgets
from buquet.dashboard.markup import Markup, escape_lines, markup, tag
from buquet.dashboard.page import Page
from buquet.dashboard.widgets import View, badge, definition_list, note, preformatted
from buquet.errors import BuquetError, TaskNotFound

MAX_PARTS_READ = 2000
MAX_PARTS_READ_FROM_BUCKET = 200
"""Each part takes about four requests."""

MAX_PARTS_REFRESHED = 50
"""The page of a larger chord doesn't update itself, since each update reads all the parts."""

MAX_CALLS_SHOWN = 100
MAX_LINE_CHARACTERS = 200


def lookup_for(view: View) -> CeleryLookup:
    """Return a lookup that stays within the page's budget."""
    inspector = view.queue.inspector
    factor = budget.SEARCH_FURTHER_BUDGET_FACTOR ** budget.further_clicks(view)
    parts = MAX_PARTS_READ_FROM_BUCKET if inspector.reads_each_batch else MAX_PARTS_READ
    return inspector.celery(budget.MAX_STORE_REQUESTS_PER_PAGE * factor, parts * factor)


def find(view: View, typed: str) -> str | Page:
    """Return the id of the task that a text names, or a page if it names no single task."""
    lookup = lookup_for(view)
    found = view.queue.inspector.resolve([typed], lookup, may_guess=True)[typed]
    if isinstance(found, Call | Group):
        if found.own_task:
            return found.own_task.id
        return (
            _group_page(view, found) if isinstance(found, Group) else _unsent_call_page(view, found)
        )
    if lookup.is_truncated and isinstance(found, str | TaskNotFound):
        text = (
            f"There is no task {typed!r}, and only part of this queue was searched for a Celery id."
        )
        return Page(title="Not Found", body=_more_link(view, text), status=HTTPStatus.NOT_FOUND)
    if isinstance(found, BuquetError):
        raise found
    return found


def _more_link(view: View, text: str) -> Markup:
    """Return a warning with the link "Search further", or at last with a command."""
    further = budget.further_clicks(view)
    if further < budget.MAX_SEARCH_FURTHER_CLICKS:
        return tag.p(text, " ", budget.further_link(view, further, ""), class_="warning")
    return tag.p(f"{text} Use {hints.program()} list --input with the id.", class_="warning")


def _link(view: View, celery_id: str, text: object) -> Markup:
    return view.link_to_list(text, task=celery_id)


def _group_page(view: View, group: Group) -> Page:
    fields = {"Status": badge(group.status), "Celery id": tag.code(group.id)}
    is_open = any(status and not status.is_final for status in group.counts)
    hint = _cancel_hint(group.id) if is_open else None
    body = markup(definition_list(fields), hint, parts_section(view, group))
    return Page(title="Group", body=body)


def _cancel_hint(celery_id: str) -> Markup:
    command = tag.code(f"{hints.program()} cancel {shlex.quote(celery_id)}")
    return tag.p("To cancel it, run ", command, ".", class_="note")


def _unsent_call_page(view: View, call: Call) -> Page:
    is_waiting = call.status is TaskStatus.PENDING
    sender = _task_line(view, call.sender) if call.sender else None
    state = celery_states.state_text(call.state) if call.state else None
    fields = {
        "Status": _badge(call),
        "Waits for" if is_waiting else "Comes after": sender,
        "State": None if is_waiting or call.error else state,
        "Celery id": tag.code(call.id),
    }
    error = tag.p(escape_lines(call.error or ""), class_="error")
    return Page(
        title=call.step.name if call.step else "Call",
        body=markup(
            tag.p("This call hasn't been sent yet." if is_waiting else "This call has no task."),
            definition_list(fields),
            _cancel_hint(call.id) if is_waiting else None,
            markup(tag.h2("Error"), error) if call.error else None,
            markup(tag.h2("Call"), preformatted(str(call.step))) if call.step else None,
            note("It also gets the earlier step's result, unless it is immutable.")
            if call.step and is_waiting
            else None,
        ),
    )


def parts_section(view: View, group: Group) -> Markup:
    """Return the count of a group's parts, and a link to each."""
    done = group.counts[TaskStatus.COMPLETED]
    bar = tag.progress(value=done, max=group.total, aria_label="Parts completed")
    items = [tag.li(_part_line(view, part)) for part in group.parts_by_urgency()[:MAX_CALLS_SHOWN]]
    left = group.total - len(items)
    return markup(
        tag.h2("Parts"),
        tag.p(bar, " ", group.progress),
        None if group.is_exact else _more_link(view, "Not all parts were read."),
        tag.ul(items, tag.li(f"{left:,} more", class_="note") if left else None, class_="tree"),
    )


def _badge(call: Call) -> Markup:
    if call.task and not call.task.status.is_final:
        return widgets.status_badge(call.task)
    if call.status is TaskStatus.PENDING:
        return tag.span("waiting", class_="badge pending")
    return badge(call.status) if call.status else tag.span("unknown", class_="badge archived")


def _part_line(view: View, part: Call) -> Markup:
    text = part.text[:MAX_LINE_CHARACTERS]
    link = view.link_to_task(part.task.id, text) if part.task else _link(view, part.id, text)
    after = markup(" after ", _task_line(view, part.sender)) if part.sender else None
    error = (part.error or "")[:MAX_LINE_CHARACTERS]
    return markup(_badge(part), " ", link, after, tag.div(error, class_="error") if error else None)


def _task_line(view: View, task: Task) -> Markup:
    link = view.link_to_task(task.id, summary(task)[:MAX_LINE_CHARACTERS])
    return markup(widgets.status_badge(task), " ", link)


def fields_of(view: View, task: Task, lookup: CeleryLookup) -> dict[str, object]:
    """Return the fields that relate a call to the rest of its chain, group or chord."""
    celery_id = celery_calls.id_of(task) or task.id
    if celery_calls.is_join(task):
        return {"Celery id": tag.code(celery_canvas.chord_id_of(task))}
    progress = view.queue.inspector.progress(task) or task.last_progress
    noted = {} if task.status.is_final else lookup.noted_state(task)
    state = celery_states.current_state(task, progress, noted)
    join = lookup.join_before(task)
    is_continued = celery_states.is_continued(task)
    return {
        "State": state and state[: widgets.MAX_TEXT_CHARACTERS],
        "Continued as": _link(view, celery_id, "the latest call with its id")
        if is_continued
        else None,
        "Part of": _group_link(view, task),
        "Body of": _task_line(view, join) if join else None,
        "Celery id": tag.code(celery_id),
    }


def _group_link(view: View, task: Task) -> Markup | None:
    group = celery_canvas.group_of(task)
    if group is None:
        return None
    group_id, _ = group
    kind = "chord" if celery_calls.CHORD_HEADER in task.headers else "group"
    return _link(view, group_id, f"{kind} {widgets.short_id(group_id)}")


def chord_section(view: View, join: Task, chord: Group) -> Markup:
    """Return a chord's parts, and a link to its latest join if that is another task."""
    latest = chord.own_task if chord.own_task and chord.own_task.id != join.id else None
    link = tag.p("The chord continues in ", _task_line(view, latest)) if latest else None
    is_stopping = join.cancel_requested and not (latest or join.status.is_final)
    is_late = join.cancel_requested and not latest and join.outcome is TaskStatus.COMPLETED
    text = "The cancel may have come too late to stop the chord's body."
    late = widgets.warning(text) if is_stopping or is_late else None
    return markup(link, late, parts_section(view, chord))


def later_steps_section(view: View, task: Task) -> Markup | None:
    """Return the steps that follow a call. Each links to its own page, if it has an id yet."""
    steps = celery_canvas.later_steps(task)
    items = []
    for step in steps[:MAX_CALLS_SHOWN]:
        text = str(step)[:MAX_LINE_CHARACTERS]
        kind = tag.span(" callback", class_="note") if step.is_callback else None
        items.append(tag.li(_link(view, step.id, text) if step.id else text, kind))
    return markup(tag.h2("Followed by"), widgets.partial_list(items, len(steps))) if steps else None


def call_section(task: Task) -> Markup:
    """Return a call as `name(arguments)`."""
    return markup(tag.h2("Call"), preformatted(celery_canvas.call_text(task)))


def result_section(task: Task) -> Markup | None:
    """Return the result of a completed call."""
    if celery_calls.is_join(task) or celery_states.is_continued(task):
        return None
    text = celery_states.outcome_text(task)
    absent = tag.p("The app ignores this result, or keeps it in its own result backend.")
    return markup(tag.h2("Result"), absent if text is None else preformatted(text))
