"""Finds tasks by their unique key, and keeps notes by name, for integrations with their own ids.

A *note* is a JSON object that belongs to no single task. It is stored as the input of a task that
is archived from the start. No worker or hook ever sees it, but it is copied and pruned like any
finished task.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from buquet.client.queue import Queue
from buquet.core import index, keys, transitions
from buquet.core.model import Batch, Task, changed
from buquet.core.transitions import Facts
from buquet.store.patience import with_shared_deadline

Note = dict[str, Any]


def first_id_with_key(scope: str, key: str) -> str:
    """Return the id that the first task with a unique key gets."""
    return keys.derived_batch_id("unique", scope, key)


@with_shared_deadline
def latest_with_key(queue: Queue, scope: str, key: str) -> Task | None:
    """Return the latest task with a unique key. Its large payloads are read on first use."""
    batch = queue.ledger.batch(first_id_with_key(scope, key))
    return batch.tasks[-1] if batch and batch.tasks else None


@with_shared_deadline
def task_or_none(queue: Queue, task_id: str) -> Task | None:
    """Return the task with an id, if there is one. Its large payloads are read on first use."""
    batch = queue.ledger.batch(keys.batch_id_of_task(task_id)) if keys.is_task_id(task_id) else None
    return batch.task(task_id) if batch else None


@with_shared_deadline
def read_note(queue: Queue, task_type: str, name: str) -> Note:
    """Return a note, which is empty if nobody has written it."""
    return _content(queue, queue.ledger.batch(_note_id(task_type, name)))


@with_shared_deadline
def edit_note(queue: Queue, task_type: str, name: str, edit: Callable[[Note], Note]) -> None:
    """Replace a note with what `edit` returns for it. After a lost race, `edit` is called again."""
    note_id = _note_id(task_type, name)

    def edit_batch(batch: Batch, facts: Facts) -> Batch:
        old = _content(queue, batch)
        new = edit(old)
        if new == old:
            return batch
        now = facts.now
        task = batch.task(note_id) or Task(
            id=note_id, task_type=task_type, created_at=now, available_at=now, updated_at=now
        )
        written = transitions.write_note(task, facts, input=new)
        return index.with_entry_moved(changed(batch, tasks=(written,)), now, facts.tail)

    queue.ledger.change(note_id, edit_batch, absent=index.new_batch(note_id, task_type))


def _note_id(task_type: str, name: str) -> str:
    return keys.derived_batch_id("note", task_type, name)


def _content(queue: Queue, batch: Batch | None) -> Note:
    return queue.ledger.fill(batch.tasks[0]).input if batch and batch.tasks else {}
