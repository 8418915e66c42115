"""The ids and sizes of a sequence's batches. A sequence holds the tasks with one order key.

Its batches are numbered from 0, and their ids follow from the key and the number. Only the last
batch accepts tasks. See docs/internals/protocol.md.
"""

from collections.abc import Iterable
from datetime import datetime
from itertools import groupby

from buquet.core import keys
from buquet.core.model import MAX_BATCH_TASKS, Batch

MAX_TASKS_PER_BATCH = 32
"""Every submit and every result rewrites a whole batch, so the batches of a sequence are small."""

_NUMBER_DIGITS = slice(-12, -4)
_LAST_NUMBER = 0xFFFFFFFF


def first_batch_id(order_key: str) -> str:
    """Return the id of a sequence's batch number 0."""
    return batch_id_at(keys.derived_batch_id("order", order_key), 0)


def shared_prefix(batch_id: str) -> str:
    """Return the start of a batch's id, which only the batches of its sequence share."""
    return batch_id[: _NUMBER_DIGITS.start]


def batch_id_at(batch_id: str, number: int) -> str:
    """Return the id of the batch with this number, in the sequence of `batch_id`.

    The digits count down, so that a listing starts with the last batch.
    """
    return f"{shared_prefix(batch_id)}{_LAST_NUMBER - number:08x}0000"


def batch_number(batch_or_task_id: str) -> int:
    """Return the number of a batch in its sequence."""
    return _LAST_NUMBER - int(batch_or_task_id[_NUMBER_DIGITS], 16)


def next_batch_id(batch_id: str) -> str:
    """Return the id of the batch that follows in the sequence."""
    return batch_id_at(batch_id, batch_number(batch_id) + 1)


def previous_batch_id(batch_id: str) -> str | None:
    """Return the id of the preceding batch in the sequence; None for the first batch."""
    number = batch_number(batch_id)
    return batch_id_at(batch_id, number - 1) if number else None


def position(task_id: str) -> tuple[int, int]:
    """Return a value by which the tasks of a sequence sort in their order."""
    return batch_number(task_id), keys.task_number(task_id)


def last_first(batch_ids: Iterable[str]) -> list[list[str]]:
    """Group batch ids by sequence, each from its last batch to its first. Others stay alone."""
    return [list(group) for _, group in groupby(sorted(batch_ids), shared_prefix)]


def next_task_id(batch: Batch, now: datetime) -> str:
    """Return the id of the next task that is appended to a batch.

    A batch's id is used again after a prune, which takes at least a day. So its task numbers depend
    on the day, or an app that skips the ids that it has seen would skip a new task. They also
    depend on the batch's number, so that abbreviated ids differ.
    """
    if batch.tasks:
        return keys.task_id(batch.id, keys.task_number(batch.tasks[-1].id) + 1)
    block = now.toordinal() + batch_number(batch.id)
    return keys.task_id(batch.id, block * MAX_TASKS_PER_BATCH % MAX_BATCH_TASKS)


def closed_at(batch: Batch) -> datetime | None:
    """Return when a batch got the mark that closes it; None if it still accepts tasks."""
    next_id = next_batch_id(batch.id)
    return next((mark.at for mark in batch.marks if mark.batch_id == next_id), None)
