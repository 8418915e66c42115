"""Finds the task that holds up a sequence: its first unfinished task, or *blocker*.

Once all tasks before a batch have finished, that stays true, because earlier batches are closed and
ordered tasks can't be replayed. So the reads here needn't see the same moment.
"""

from bisect import bisect_left
from collections.abc import Callable
from functools import cache

from buquet.core import sequences
from buquet.core.model import Batch, Task

ReadBatch = Callable[[str], Batch | None]


def is_blocked(batch: Batch, read: ReadBatch) -> bool:
    """Return whether an earlier batch has an unfinished task. That usually takes one read."""
    previous_id = sequences.previous_batch_id(batch.id) if batch.behind else None
    previous = read(previous_id) if previous_id else None
    if previous and previous.behind and not previous.unfinished:  # all ended before their turn
        return blocker_before(previous, read) is not None
    return bool(previous and previous.unfinished)


def blocker_before(batch: Batch, read: ReadBatch) -> Task | None:
    """Return the first unfinished task in the batches before this one, if there is any.

    A missing batch counts as finished, since a batch is only pruned after its turn.
    """
    if batch.behind is None:
        return None
    numbers = range(sequences.batch_number(batch.behind), sequences.batch_number(batch.id))
    batch_at = cache(lambda number: read(sequences.batch_id_at(batch.id, number)))

    def first_unfinished(number: int) -> Task | None:
        found = batch_at(number)
        return found.unfinished[0] if found and found.unfinished else None

    def is_behind(number: int) -> bool:
        found = batch_at(number)
        return bool(found and found.behind)

    if known := first_unfinished(numbers.start):
        return known
    # A sequence may have thousands of batches, so search for the last one whose turn has come.
    current = max(bisect_left(numbers, x=True, key=is_behind) - 1, 0)
    return next(filter(None, map(first_unfinished, numbers[current:])), None)
