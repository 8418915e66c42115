"""Finds, describes and cancels any task, whether it is buquet's own or a Celery app's call.

Only this module imports `client/celery`, and that code loads only once a call needs it.
"""

import math
from collections.abc import Mapping, Sequence
from functools import cache, partial
from typing import Any

from attrs import evolve

from buquet.client.change.update import BulkChange
from buquet.client.query.inspector import Inspector
from buquet.core.calls import NOTE_TYPE, is_celery_call, shown_input
from buquet.core.model import Task, without_unread_payloads
from buquet.core.records import Progress
from buquet.errors import BuquetError, InvalidOptions, TaskNotFound
from buquet.ledger.ledger import Ledger
lazy from buquet.client.celery import calls, cancel, canvas, describing, states
lazy from buquet.client.celery.lookup import Call, CeleryLookup, Group, summary
lazy from buquet.client.change.actions import action_named
lazy from buquet.client.change.replay import Replay
lazy from buquet.client.query.describer import Describer
lazy from buquet.client.query.description import Badge, Description
lazy from buquet.core import texts
lazy from buquet.core.backlog import is_retrying

type Calls = Call | Group
"""What an id from Celery stands for. It may have no task of its own."""


def resolve(
    inspector: Inspector,
    typed: Sequence[str],
    most_requests: float,
    *,
    may_guess: bool = False,
    most_parts: float = math.inf,
) -> tuple[dict[str, str | Calls | BuquetError], bool]:
    """Return what each text names: a task's full id, some calls, or else an error.

    Also return whether a search ran out of requests. For `may_guess`, see `Inspector.resolve_id`.
    """
    has_batch = cache(lambda batch_id: inspector.readable_batch(batch_id) is not None)
    foreign = [text for text in dict.fromkeys(typed) if inspector.may_be_foreign(text, has_batch)]
    lookup = CeleryLookup(inspector, most_requests, most_parts) if foreign else None
    found: dict[str, str | Calls | BuquetError] = dict(lookup.find(foreign) if lookup else {})
    for text in typed:
        try:
            if text not in found:
                found[text] = inspector.resolve_id(text, may_guess=may_guess)
        except (TaskNotFound, InvalidOptions) as error:
            found[text] = error
    return found, bool(lookup and lookup.is_truncated)


def describe(
    describer: Describer, task: Task | Calls, *, is_whole: bool, most_parts: float = math.inf
) -> Description:
    """Return all that `buquet status` and a task's page show.

    Large payloads are read only with `is_whole`, and only `most_parts` of a chord's parts.
    """
    if not isinstance(task, Task):
        return describing.describe_without_task(task)
    inspector = describer.inspector
    needs_input = is_whole or is_chord(task)
    shown = inspector.with_payloads(task) if needs_input else without_unread_payloads(task)
    plain = describer.describe(task, shown)
    if not is_celery_call(task.headers):
        return plain
    plain = evolve(plain, fields={**plain.fields, "status": Badge(task.status, status_label(task))})
    return describing.describe_call(shown, plain, CeleryLookup(inspector, most_parts=most_parts))


def as_json(describer: Describer, task: Task | Calls) -> dict[str, Any]:
    """Return what `buquet status --json` prints."""
    if not isinstance(task, Task):
        return describing.as_json(task)
    document = describer.as_json(task)
    if is_chord(task):
        document["parts"] = describing.parts_as_json(CeleryLookup(describer.inspector).chord(task))
    return document


# --- single facts, for lists and logs


def is_chord(task: Task) -> bool:
    """Return whether a task waits for the parts of a chord, to send its body."""
    return is_celery_call(task.headers) and calls.is_join(task)


def status_label(task: Task) -> str:
    """Return a task's status, or a more exact word for it."""
    if is_celery_call(task.headers) and states.is_continued(task):
        return "continued"  # its outcome is that of a later task
    if task.is_waiting:
        return "waiting"
    return "retrying" if is_retrying(task) else task.status


def attempt_text(task: Task, attempt: int) -> str:
    """Return the number of one of a task's attempts, such as `2 of 4`."""
    if is_celery_call(task.headers):
        return states.attempt_text(task, attempt)
    return texts.attempt(attempt, task.max_retries)


def cancel_reason(task: Task) -> str:
    """Return why a task was cancelled."""
    return states.cancel_reason(task) if is_celery_call(task.headers) else task.cancel_reason


def input_text(task: Task) -> str | None:
    """Return a task's input on one line, unless it has none or that is large."""
    given = shown_input(without_unread_payloads(task).input)
    if given is None:
        return None
    if is_celery_call(task.headers):
        return summary(task)
    if task.name == NOTE_TYPE:
        return f"about {calls.as_dict(given).get('id')}"
    if task.name != task.declared_type and isinstance(given, dict):  # lists name the function
        given = {name: given[name] for name in ("args", "kwargs") if given.get(name)} or None
    return None if given is None else texts.payload(given)


def output_text(task: Task) -> str | None:
    """Return a completed task's output on one line."""
    return states.outcome_text(task) if is_celery_call(task.headers) else texts.payload(task.output)


def state_text(progress: Progress) -> str | None:
    """Return the state that a call has reported, or None for an ordinary report of progress."""
    return states.text_of_progress(progress) if progress.data else None


def arguments_of_call(task: Task) -> tuple[Mapping[str, Any], Sequence[Any]]:
    """Return a call's arguments by name, and the values of those whose names are unknown."""
    arguments = calls.arguments_of(task)
    return arguments.by_name, arguments.args if arguments.names is None else ()


def remains_of_call(task: Task) -> Any:
    """Return the input that a call keeps once it has forgotten its hidden arguments."""
    return canvas.without_arguments(task)


# --- changes


def bulk_change(
    ledger: Ledger, name: str, options: Mapping[str, Any], by: str | None, *, is_dry: bool = False
) -> BulkChange:
    """Build the `BulkChange` that applies the action `name` with these options."""
    action = action_named(name, options)
    change_class: type[BulkChange] = BulkChange
    if name == "replay":
        change_class = Replay
    elif name == "cancel":
        change_class = cancel.Cancel
    transition = partial(action.transition, **options)
    return change_class(ledger, transition, by, action.wakes_workers, is_dry, action.ends_tasks)


def revoke_unsent(
    inspector: Inspector, named: Calls, *, is_dry: bool
) -> tuple[list[str], list[str | Calls]]:
    """Revoke the steps that haven't been sent yet. Return their ids, and what is left to end."""
    return cancel.revoke_unsent_steps(inspector.ledger, named, is_dry=is_dry)


def after_cancel(ledger: Ledger, task: Task) -> None:
    """End what follows a call that was cancelled, has expired, or was asked to stop in vain."""
    cancel.revoke_rest(ledger, task)
