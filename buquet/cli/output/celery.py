"""Prints a Celery app's groups, chords and unsent steps."""

from typing import Any

from rich.text import Text

from buquet.cli.output import show
from buquet.cli.output.tables import show_field, truncate
from buquet.client.query.celery_lookup import Call, Group, summary
from buquet.core.model import TaskStatus
from buquet.core.texts import clean

MAX_PARTS_SHOWN = 20
"""How many parts a terminal shows. Pipes and JSON get all."""

MAX_LINE_CHARACTERS = 200


def _status(call: Call) -> Text:
    return show.status(call.status) if call.status else Text("unknown")


def show_unsent_call(call: Call) -> None:
    """Show a call that has no task, and the task that leads to it."""
    show_field("celery_id", call.id)
    show_field("status", Text.assemble(_status(call), " (not sent)"))
    if call.step:
        show_field("call", call.step)
    if sender := call.sender:
        label = "waits_for" if call.status is TaskStatus.PENDING else "comes_after"
        text = truncate(summary(sender), MAX_LINE_CHARACTERS)
        show_field(label, f"{sender.id}  {sender.status}  {text}")
    if call.error:
        show_field("error", call.error)


def show_group(group: Group) -> None:
    """Show a group's status and its parts."""
    show_field("celery_id", group.id)
    show_field("status", show.status(group.status))
    show_parts(group)


def show_parts(group: Group) -> None:
    """Show the parts of a group or a chord, with the failed parts first."""
    show_field("parts", group.progress)
    parts = group.parts_by_urgency()[: MAX_PARTS_SHOWN if show.terminal() else None]
    for part in parts:
        text = truncate(clean(part.text), MAX_LINE_CHARACTERS)
        if sender := part.sender:
            earlier = truncate(clean(summary(sender)), MAX_LINE_CHARACTERS)
            text += f" after {sender.outcome or sender.status} {earlier}"
        error = f"  {truncate(clean(part.error), MAX_LINE_CHARACTERS)}" if part.error else ""
        show.say(Text.assemble(f"- {clean(part.id)}  ", _status(part), f"  {text}{error}"))
    if left := group.total - len(parts):
        show.say(f"- and {left:,} more")


def call_as_json(call: Call) -> dict[str, Any]:
    """Return a call as JSON values."""
    return {
        "celery_id": call.id,
        "id": call.task.id if call.task else None,
        "status": call.status,
        "call": call.text,
        "waits_for": call.sender.id if call.sender else None,
        "error": call.error,
    }


def group_as_json(group: Group) -> dict[str, Any]:
    """Return a group as JSON values."""
    return {"celery_id": group.id, "status": group.status, "parts": parts_as_json(group)}


def parts_as_json(group: Group) -> dict[str, Any]:
    """Return the parts of a group or a chord as JSON values."""
    return {
        "total": group.total,
        "completed": group.counts[TaskStatus.COMPLETED],
        "is_exact": group.is_exact,
        "calls": list(map(call_as_json, group.parts)),
    }
