"""Finds tasks by their unique key, and keeps notes by name, which is an id of Celery's.

A *note* is a JSON object that belongs to no single task. It is stored as the input of a task that
is archived from the start. No worker or hook ever sees it, but it is copied and pruned like any
finished task.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from buquet.client.submit.unique import celery_batch_id
from buquet.concurrency.fan_out import act_on_each
from buquet.core import index, keys, transitions
from buquet.core.calls import NOTE_TYPE
from buquet.core.model import Batch, Task, changed
from buquet.core.transitions import Facts
from buquet.ledger.ledger import Ledger
from buquet.ledger.payloads import payload_keys
from buquet.store.abilities import abilities_of
from buquet.store.patience import with_shared_deadline

Note = dict[str, Any]


@with_shared_deadline
def note_and_task(ledger: Ledger, name: str) -> tuple[Note, Task | None]:
    """Return a name's note, and the latest task that has the name as its unique key.

    A database reads both with one query. The task's large payloads are read on first use.
    """
    ids = _note_id(name), celery_batch_id(name)
    found = ledger.recent.load_objects(ids)
    note, with_key = (found[each].batch if each in found else None for each in ids)
    return _content(ledger, note), with_key.tasks[-1] if with_key and with_key.tasks else None


@with_shared_deadline
def latest_with_key(ledger: Ledger, scope: str, key: str) -> Task | None:
    """Return the latest task with a unique key. Its large payloads are read on first use."""
    batch = ledger.batch(keys.derived_batch_id("unique", scope, key))
    return batch.tasks[-1] if batch and batch.tasks else None


@with_shared_deadline
def task_or_none(ledger: Ledger, task_id: str) -> Task | None:
    """Return the task with an id, if there is one. Its large payloads are read on first use."""
    batch = ledger.batch(keys.batch_id_of_task(task_id)) if keys.is_task_id(task_id) else None
    return batch.task(task_id) if batch else None


@with_shared_deadline
def read_note(ledger: Ledger, name: str) -> Note:
    """Return a note, which is empty if nobody has written it."""
    return _content(ledger, ledger.batch(_note_id(name)))


@with_shared_deadline
def read_notes(ledger: Ledger, names: Sequence[str]) -> list[Note]:
    """Return up to a few hundred notes."""
    if not abilities_of(ledger.store).groups_commits:
        return list(act_on_each(partial(read_note, ledger), names, name="notes"))
    ids = [_note_id(name) for name in names]
    found = ledger.load_objects(ids)
    return [_content(ledger, found[each].batch) if each in found else {} for each in ids]


@with_shared_deadline
def edit_note(
    ledger: Ledger, name: str, edit: Callable[[Note], Note], *, erases: bool = False
) -> None:
    """Replace a note with what `edit` returns for it. After a lost race, `edit` is called again.

    A large note's old content stays until a prune, since others may be reading it. With `erases`,
    it is deleted now.
    """
    note_id = _note_id(name)
    replaced_keys: list[str] = []

    def edit_batch(batch: Batch, facts: Facts) -> Batch:
        replaced_keys.clear()
        old = _content(ledger, batch)
        new = edit(old)
        if new == old:
            return batch
        now = facts.now
        task = batch.task(note_id) or Task(
            id=note_id, task_type=NOTE_TYPE, created_at=now, available_at=now, updated_at=now
        )
        replaced_keys.extend(payload_keys(task))
        written = transitions.write_note(task, facts, input=new)
        return index.with_entry_moved(changed(batch, tasks=(written,)), now, facts.tail)

    ledger.change(note_id, edit_batch, absent=index.new_batch(note_id, NOTE_TYPE))
    if erases and replaced_keys:
        ledger.store.delete(replaced_keys)


def _note_id(name: str) -> str:
    return keys.derived_batch_id("note", NOTE_TYPE, name)


def _content(ledger: Ledger, batch: Batch | None) -> Note:
    return ledger.fill(batch.tasks[0]).input if batch and batch.tasks else {}
