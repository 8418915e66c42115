"""Reads and revokes a Celery app's calls by their ids in Celery, without the app.

Celery's id is the unique key of the first task that has it. A retry with other arguments, a
replacement and a resubmitted copy share that id, so a note lists those later tasks. The note also
holds whatever else belongs to the id but fits in no task, such as a saved group.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import NamedTuple

from buquet.client import by_name
from buquet.client.by_name import Note
from buquet.client.submit.unique import CELERY_SCOPE
from buquet.concurrency.fan_out import act_on_each
from buquet.core import celery_canvas, celery_states, keys
from buquet.core.celery_calls import CHORD_JOIN, NOTE_TYPE
from buquet.core.celery_canvas import Step
from buquet.core.model import Task, TaskStatus
from buquet.core.transitions import copy_id_of
from buquet.ledger.ledger import Ledger

ID_RESERVED_FOR = timedelta(days=1)
"""For how long after a call has finished, a sender that runs again doesn't repeat the call."""


class Record(NamedTuple):
    """The latest task with an id of Celery's, and the id's note."""

    task: Task | None
    note: Note


def read(ledger: Ledger, celery_id: str) -> Record:
    """Return what is stored about an id."""
    note, with_key = by_name.note_and_task(ledger, NOTE_TYPE, CELERY_SCOPE, celery_id)
    task = by_name.task_or_none(ledger, note["tasks"][-1]) if "tasks" in note else None
    task = task or with_key
    if not (task or keys.is_random_uuid(celery_id)):  # a schedule's run has buquet's own id
        task = by_name.task_or_none(ledger, celery_id)
    return Record(task and _latest_copy(ledger, task), note)


def read_note(ledger: Ledger, celery_id: str) -> Note:
    """Return an id's note, which is usually empty."""
    return by_name.read_note(ledger, NOTE_TYPE, celery_id)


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


def revoke_later_steps(ledger: Ledger, task: Task) -> None:
    """Mark the steps that a cancelled or expired call will never send as revoked.

    Nothing else leads from their ids to that call, so `get` would wait for them for ever.
    """
    reason = celery_states.revocation_of(task) or "revoked"

    def revoke(step: Step) -> None:
        _note_revocation(ledger, step.id, reason, {"task": step.name})

    steps = [step for step in celery_canvas.later_steps(task) if step.id and not step.is_callback]
    list(act_on_each(revoke, steps, name="revoke"))


def revoke_unsent(ledger: Ledger, celery_id: str, task_name: str, due_at: datetime) -> Task | None:
    """Keep a step from being sent. Return its task if it has been sent meanwhile."""
    until = max(ledger.now(), due_at) + ID_RESERVED_FOR
    fields = {"task": task_name, "revoked_until": until.timestamp()}
    _note_revocation(ledger, celery_id, "revoked", fields)
    task = read(ledger, celery_id).task
    return None if task is None or celery_states.is_continued(task) else task


def _note_revocation(ledger: Ledger, celery_id: str, reason: str, fields: Note) -> None:
    # A replaced call has the id too, and a final state only holds for the task that it names.
    task = read(ledger, celery_id).task
    if task and not celery_states.is_continued(task):
        return
    now = ledger.now()

    def revoked(note: Note) -> Note:
        noted = celery_states.state_in(note.get("state"))
        if noted.get("status") in celery_states.STATUS_BY_FINAL_STATE:
            return note | fields
        times = {"date_done": now.isoformat(), "at": now.timestamp()}
        state = celery_states.revoked_state(reason) | times
        state_of = [task.id, task.version] if task else None
        return note | fields | {"id": celery_id, "state": state, "state_of": state_of}

    by_name.edit_note(ledger, NOTE_TYPE, celery_id, revoked)
