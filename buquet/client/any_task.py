"""Finds, describes and cancels any task, whether it is buquet's own or a Celery app's call.

Only this module imports `client/celery`, and that code loads only once a call needs it.
"""

import math
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from itertools import compress
from typing import Any

from attrs import evolve

from buquet.client.change.update import BulkChange
from buquet.client.query.inspector import Inspector
from buquet.core.calls import NOTE_TYPE, TRIGGER_PREFIX, is_celery_call, shown_input
from buquet.core.model import Task, without_unread_payloads
from buquet.core.records import Progress
from buquet.errors import BuquetError, DamagedObject, InvalidOptions, TaskNotFound
from buquet.ledger.ledger import Ledger
lazy from buquet.client.celery import calls, cancel, canvas, describing, states
lazy from buquet.client.celery.lookup import Call, CeleryLookup, Group, summary
lazy from buquet.client.change.actions import action_named
lazy from buquet.client.change.replay import Replay
lazy from buquet.client.query.describer import Describer
lazy from buquet.client.query.description import Badge, Description
lazy from buquet.client.query.read_ahead import read_each
lazy from buquet.client.submit.unique import celery_batch_id
lazy from buquet.core import keys, texts
lazy from buquet.core.backlog import is_retrying

_ID_IN_LOG = re.compile(r"\w\[([^][\s]+)]")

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
    id_by_text = {text: _without_name(text, has_batch) for text in typed}
    ids = dict.fromkeys(id_by_text.values())
    foreign = [each for each in ids if inspector.may_be_foreign(each, has_batch)]
    lookup = CeleryLookup(inspector, most_requests, most_parts) if foreign else None
    found: dict[str, str | Calls | BuquetError] = dict(lookup.find(foreign) if lookup else {})
    for each in ids:
        try:
            if each not in found:
                found[each] = inspector.resolve_id(each, may_guess=may_guess)
        except (TaskNotFound, InvalidOptions) as error:
            found[each] = error
    found |= _triggered_calls(inspector, found)
    by_text = {text: found[each] for text, each in id_by_text.items()}
    return by_text, bool(lookup and lookup.is_truncated)


def _without_name(text: str, has_batch: Callable[[str], bool]) -> str:
    """Return the id in a `name[id]` from Celery's log, unless the app has chosen such an id."""
    match = _ID_IN_LOG.search(text)
    return match[1] if match and not has_batch(celery_batch_id(text)) else text


def _triggered_calls(inspector: Inspector, found: Mapping[str, object]) -> dict[str, Calls]:
    """Return the calls of the beat entries whose triggers are among the tasks that were found."""

    def is_trigger_id(task_id: str) -> bool:
        with suppress(DamagedObject):  # the caller reads the task too, and reports that
            batch = inspector.batch(task_id)
            return bool(batch and any(map(is_trigger, batch.tasks)))
        return False

    id_by_text = {text: each for text, each in found.items() if isinstance(each, str)}
    batch_sizes = Counter(map(keys.batch_id_of_task, id_by_text.values()))
    # A trigger is alone in its batch, so it has the batch's id. Other tasks need no read.
    lone_ids = [task_id for task_id in id_by_text.values() if batch_sizes[task_id] == 1]
    trigger_ids = list(
        compress(lone_ids, read_each(inspector.ledger.store, is_trigger_id, lone_ids))
    )
    sent = CeleryLookup(inspector).find(trigger_ids) if trigger_ids else {}
    return {text: sent[task_id] for text, task_id in id_by_text.items() if task_id in sent}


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


def is_trigger(task: Task) -> bool:
    """Return whether a task only sends the call of a triggered beat entry."""
    return task.task_type.startswith(TRIGGER_PREFIX)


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
