"""Reads and revokes a Celery app's calls by their ids in Celery, without the app.

Celery's id is the unique key of the first task that has it. A retry with other arguments, a
replacement and a resubmitted copy share that id, so a note lists those later tasks. The note also
holds whatever else belongs to the id but fits in no task, such as a saved group.
"""

from collections.abc import Mapping
from contextlib import suppress
from datetime import timedelta
from typing import NamedTuple

from buquet.client.celery import by_name, calls, canvas, states
from buquet.client.celery.by_name import Note
from buquet.client.celery.calls import CHORD_JOIN
from buquet.client.celery.canvas import Step
from buquet.client.submit.unique import CELERY_SCOPE
from buquet.concurrency.fan_out import act_on_each
from buquet.core import keys, transitions
from buquet.core.model import Batch, Task, TaskStatus
from buquet.core.transitions import Facts, copy_id_of
from buquet.errors import TaskNotFound
from buquet.ledger.ledger import Ledger

ID_RESERVED_FOR = timedelta(days=1)
"""For how long after a call has finished, a sender that runs again doesn't repeat the call."""


class Record(NamedTuple):
    """The latest task with an id of Celery's, and the id's note."""

    task: Task | None
    note: Note


def read(ledger: Ledger, celery_id: str) -> Record:
    """Return what is stored about an id."""
    note, with_key = by_name.note_and_task(ledger, celery_id)
    task = by_name.task_or_none(ledger, note["tasks"][-1]) if "tasks" in note else None
    task = task or with_key
    if not (task or keys.is_random_uuid(celery_id)):  # a schedule's run has buquet's own id
        task = by_name.task_or_none(ledger, celery_id)
    return Record(task and _latest_copy(ledger, task), note)


def _latest_copy(ledger: Ledger, task: Task) -> Task:
    while copy_id := copy_id_of(task):
        copy = by_name.task_or_none(ledger, copy_id)
        if copy is None:
            break
        task = copy
    return task


def read_join(ledger: Ledger, join_id: str) -> Task | None:
    """Return the latest task of a chord's join."""
    first = by_name.latest_with_key(ledger, CELERY_SCOPE, join_id)
    return first and latest_join(ledger, first)


def latest_join(ledger: Ledger, join: Task) -> Task:
    """Return the task that has taken over from a join whose parts were unfinished, if any."""
    while True:
        join = _latest_copy(ledger, join)
        if join.outcome is not TaskStatus.COMPLETED:
            return join
        successor = by_name.latest_with_key(ledger, CHORD_JOIN, join.id)
        if successor is None:
            return join
        join = successor


def continuation(ledger: Ledger, task: Task) -> Task | None:
    """Return the unfinished task that has taken over from a call that has passed its id on."""
    celery_id = calls.id_of(task) or task.id
    latest = latest_join(ledger, task) if calls.is_join(task) else None
    latest = latest or read(ledger, celery_id).task
    if latest and states.is_continued(latest) and not calls.is_join(task):
        # If a chord has replaced it, the rest of its chain is a part of that chord's body.
        step_ids = [celery_id, *(step.id for step in canvas.awaited_steps(latest))]
        latest = read_join(ledger, canvas.join_id_for(step_ids[-1]))
    return latest if latest and not latest.status.is_final else None


def forget_output(ledger: Ledger, task: Task) -> None:
    """Delete the result of a call that has completed, unless it has only passed its id on."""
    if task.outcome is not TaskStatus.COMPLETED or states.is_continued(task):
        return

    def forget(batch: Batch, facts: Facts) -> Batch:
        def without_output(each: Task) -> Task:
            return transitions.forget_output(each, facts) if each.id == task.id else each

        return transitions.change_tasks(batch, facts, without_output)

    with suppress(TaskNotFound):  # it has just been pruned
        ledger.change(task.batch_id, forget)
    if mark := task.apart.get("output"):
        ledger.store.delete([keys.payload_key(task.id, "output", mark)])


def revoke_later_steps(ledger: Ledger, task: Task) -> None:
    """Mark the steps that a cancelled or expired call will never send as revoked.

    Nothing else leads from their ids to that call, so `get` would wait for them for ever.
    """
    reason = states.revocation_of(task) or "revoked"

    def revoke(step: Step) -> None:
        _note_revocation(ledger, step.id, reason, {"task": step.name})

    list(act_on_each(revoke, canvas.awaited_steps(task), name="revoke"))


def revoke_unsent(ledger: Ledger, name_by_id: Mapping[str, str], sender: Task) -> dict[str, Task]:
    """Keep some steps that `sender` leads to from being sent, and the steps after them too.

    Return the tasks of those that have been sent meanwhile, by their ids in Celery.
    """
    until = (max(ledger.now(), sender.available_at) + ID_RESERVED_FOR).timestamp()
    sent: dict[str, Task] = {}

    def revoke(celery_id: str, name: str) -> None:
        _note_revocation(ledger, celery_id, "revoked", {"task": name, "revoked_until": until})

    for celery_id, name in name_by_id.items():
        revoke(celery_id, name)
        task = read(ledger, celery_id).task
        if task and not states.is_continued(task):
            sent[celery_id] = task
    later = canvas.steps_after(sender, name_by_id.keys() - sent.keys())
    list(act_on_each(lambda step: revoke(step.id, step.name), later, name="revoke"))
    return sent


def _note_revocation(ledger: Ledger, celery_id: str, reason: str, fields: Note) -> None:
    # A replaced call has the id too, and a final state only holds for the task that it names.
    task = read(ledger, celery_id).task
    if task and not states.is_continued(task):
        return
    now = ledger.now()

    def revoked(note: Note) -> Note:
        noted = states.state_in(note.get("state"))
        if noted.get("status") in states.STATUS_BY_FINAL_STATE:
            return note | fields
        times = {"date_done": now.isoformat(), "at": now.timestamp()}
        state = states.revoked_state(reason) | times
        state_of = [task.id, task.version] if task else None
        return note | fields | {"id": celery_id, "state": state, "state_of": state_of}

    by_name.edit_note(ledger, celery_id, revoked)
