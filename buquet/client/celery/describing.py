"""Describes a Celery app's calls, groups, chords and unsent steps."""

from typing import Any

from attrs import evolve

from buquet.client.celery import calls, canvas, states
from buquet.client.celery.lookup import UNSUCCESSFUL, Call, CeleryLookup, Group, summary
from buquet.client.query.description import (
    UNREAD,
    Badge,
    Description,
    Failure,
    Line,
    Link,
    Listing,
    Payload,
    Section,
)
from buquet.core.model import Task, TaskStatus
from buquet.core.records import Progress

_NO_RESULT = "the app ignores it, or keeps it in its own result backend"


def describe_call(task: Task, plain: Description, lookup: CeleryLookup) -> Description:
    """Return the description of a task, amended with what Celery knows it by."""
    is_join = calls.is_join(task)
    celery_id = calls.id_of(task) or task.id
    progress = plain.fields["progress"]
    noted = {} if task.status.is_final else lookup.noted_state(task)
    continued = Link("in a later task with its celery_id", {"task": celery_id})
    join = None if is_join else lookup.join_before(task)
    fields = {
        "id": plain.fields["id"],
        "celery_id": canvas.chord_id_of(task) if is_join else celery_id,
        "status": plain.fields["status"],
        "continued": continued if states.is_continued(task) else None,
        "state": states.current_state(
            task, progress if isinstance(progress, Progress) else None, noted
        ),
        "part_of": None if is_join else _group_link(task),
        "body_of": _task_line(join) if join else None,
        **plain.fields,
        "progress": None,
        "attempt": states.attempt_text(task, task.attempt),
        "headers": calls.app_headers(task),
        "cancel_reason": states.cancel_reason(task),
    }
    if task.timeout_seconds == calls.NO_TIME_LIMIT_SECONDS:
        fields["timeout_seconds"] = None
    steps = [
        Line(id=step.id, text=f"{step} (callback)" if step.is_callback else str(step))
        for step in canvas.later_steps(task)
    ]
    is_result_due = task.status is TaskStatus.COMPLETED and not (is_join or fields["continued"])
    result = _result_section(task)
    sections = {
        "last_error": plain.sections["last_error"],
        "call": _call_section(task),
        "result": result,
        "no_result": _NO_RESULT if is_result_due and not result else None,
        "dependencies": plain.sections["dependencies"],
        "needed_by": plain.sections["needed_by"],
        "followed_by": Listing(lines=steps, total=len(steps)) if steps else None,
    }
    described = evolve(plain, fields=fields, sections=sections)
    return _with_chord(described, task, lookup.chord(task)) if is_join else described


def _group_link(task: Task) -> Link | None:
    group_id, _ = canvas.group_of(task) or ("", 0)
    kind = "chord" if calls.CHORD_HEADER in task.headers else "group"
    return Link(f"{kind} {group_id}", {"task": group_id}) if group_id else None


def _call_section(task: Task) -> Section:
    if task.input is None and task.is_input_forgotten:
        return "forgotten"
    if task.input is None and "input" in task.apart:
        return Payload(UNREAD)
    return Payload(canvas.call_text(task), is_text=True)


def _result_section(task: Task) -> Section | None:
    if task.output is None and "output" in task.apart:
        return Payload(UNREAD)
    if calls.is_join(task) or states.is_continued(task):
        return None
    text = states.outcome_text(task)
    return None if text is None else Payload(text, is_text=True)


def _with_chord(described: Description, join: Task, chord: Group) -> Description:
    latest = chord.own_task or join
    fields = dict(described.fields)
    notices = list(described.notices)
    if latest.id != join.id:
        fields["continued"] = _task_line(latest)
    elif join.cancel_requested and join.outcome in (None, TaskStatus.COMPLETED):
        notices.append("The cancel may have come too late to stop the chord's body.")
    elif join.status is TaskStatus.FAILED and chord.status is TaskStatus.COMPLETED:
        notices.append("All its parts have completed. Replay this chord to send its body.")
    elif join.status is TaskStatus.FAILED:
        notices.append("To repair this chord, replay its failed parts, and then the chord.")
    # The join's own traceback and dependencies only show how buquet waits for the parts.
    error = None if join.last_error is None else Failure(join.last_error)
    sections = {**described.sections, "last_error": error, "dependencies": None}
    sections = {"last_error": error, "call": None, "parts": _parts(chord), **sections}
    return evolve(described, title="Chord", fields=fields, sections=sections, notices=notices)


def describe_without_task(named: Call | Group) -> Description:
    """Describe a group, or a call that hasn't been sent."""
    is_open = any(call.status and not call.status.is_final for call in named.calls)
    open_id = named.id if is_open else ""
    if isinstance(named, Group):
        fields: dict[str, Any] = {"celery_id": named.id, "status": Badge(named.status)}
        sections = {"parts": _parts(named)}
        return Description(title="Group", fields=fields, sections=sections, open_id=open_id)
    has_state = named.state and not (is_open or named.error)
    sender = _task_line(named.sender) if named.sender else None
    fields = {
        "celery_id": named.id,
        "status": Badge(named.status or "unknown", "waiting" if is_open else "", " (not sent)"),
        "state": states.state_text(named.state) if has_state else None,
        "call": str(named.step or ""),
        "waits_for" if is_open else "comes_after": sender,
    }
    notice = "It also gets the earlier step's result, unless it is immutable."
    return Description(
        title=named.step.name if named.step else "Call",
        fields=fields,
        sections={"error": Failure(named.error) if named.error else None},
        notices=[notice] if is_open and named.step else [],
        open_id=open_id,
    )


def _task_line(task: Task) -> Line:
    return Line.of(task, summary(task))


def _parts(group: Group) -> Listing:
    lines = [
        Line(
            id=part.id,
            task=part.task,
            status=part.status or "unknown",
            text=part.text,
            after=_task_line(part.sender) if part.sender else None,
            error=part.error,
        )
        for part in group.parts_by_urgency()
    ]
    counts = group.counts
    return Listing(
        lines=lines,
        total=group.total,
        completed=counts[TaskStatus.COMPLETED],
        remark="".join(f", {counts[each]:,} {each}" for each in UNSUCCESSFUL if counts[each]),
        is_exact=group.is_exact,
    )


def as_json(named: Call | Group) -> dict[str, Any]:
    """Return a call or a group as JSON values."""
    if isinstance(named, Group):
        return {"celery_id": named.id, "status": named.status, "parts": parts_as_json(named)}
    return {
        "celery_id": named.id,
        "id": named.task.id if named.task else None,
        "status": named.status,
        "call": named.text,
        "waits_for": named.sender.id if named.sender else None,
        "error": named.error,
    }


def parts_as_json(group: Group) -> dict[str, Any]:
    """Return the parts of a group or a chord as JSON values."""
    return {
        "total": group.total,
        "completed": group.counts[TaskStatus.COMPLETED],
        "is_exact": group.is_exact,
        "calls": list(map(as_json, group.calls)),
    }
