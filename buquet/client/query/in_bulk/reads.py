"""Reads batches and large inputs from a store that has `BulkReads`."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import cast

from buquet.client.query.candidates import CandidateBatch, ListedEnded
from buquet.client.query.listing import EndedIndex, tasks_under
from buquet.client.query.read_ahead import PrefetchedStore, ReadAhead
from buquet.core import keys
from buquet.core.model import Batch, Task, changed
from buquet.errors import DamagedObject
from buquet.ledger.ledger import Ledger
from buquet.ledger.payloads import Payloads
from buquet.ledger.reader import SINGLE_BATCH_ERRORS
from buquet.store.base import Store
from buquet.store.bulk_reads import BulkReads

TASKS_PER_INPUT_READ = 500
"""How far a list looks ahead for large inputs that it can read together."""

MAX_BULK_ROUND = 2000
"""Limits a round that is read in bulk. Only one response is in memory at a time."""


class BulkReadAhead(ReadAhead):
    """Sizes rounds that take one request each, and so should grow quickly."""

    @property
    def size(self) -> int:
        """How many batches the next round should read."""
        return min(1 + 3 * self._done, MAX_BULK_ROUND)


def read_batches(
    ledger: Ledger, bulk_reads: BulkReads, candidates: Sequence[CandidateBatch]
) -> Iterator[tuple[Batch | None, int]]:
    """Yield each candidate's batch and stored size. A missing or damaged batch is None."""
    key_groups = [_keys_to_read(candidate) for candidate in candidates]
    objects = bulk_reads.read(list(chain.from_iterable(key_groups)))
    for candidate, group in zip(candidates, key_groups, strict=True):
        found = [(key, stored) for key, stored in islice(objects, len(group)) if stored]
        batch = None
        size = 0
        try:
            if found:
                key, stored = found[-1]
                batch = ledger.decode(stored, key, candidate.batch_id)
                size = len(stored.body)
            elif not candidate.needs_object:  # its first entry may be elsewhere
                batch = ledger.batch(candidate.batch_id)
        except SINGLE_BATCH_ERRORS as error:
            ledger.log_skipped(candidate.batch_id, error)
        yield batch, size


def _keys_to_read(candidate: CandidateBatch) -> list[str]:
    object_key = keys.batch_key(candidate.batch_id)
    if candidate.entry and candidate.entry.is_first and not candidate.needs_object:
        # In the other order, a commit between two requests could hide the batch from both.
        return [candidate.entry.key, object_key]
    return [object_key]


def read_ended_tasks(
    ledger: Ledger, bulk_reads: BulkReads, index: EndedIndex, listed: Iterator[ListedEnded]
) -> Iterator[Task]:
    """Yield the tasks that some `ended` keys refer to."""
    while page := list(islice(listed, MAX_BULK_ROUND)):
        candidates = [CandidateBatch(key.batch_id, at, needs_object=True) for key, at in page]
        batches = read_batches(ledger, bulk_reads, candidates)
        for (key, modified), (batch, _) in zip(page, batches, strict=True):
            found = tasks_under(key, batch.tasks if batch else ())
            yield from found or index.tasks_of(key, modified)  # which deletes a stale key


def with_inputs(store: Store, bulk_reads: BulkReads, tasks: Iterator[Task]) -> Iterator[Task]:
    """Yield tasks with their large inputs loaded. A damaged input still raises when it's used."""
    for first in tasks:
        group = [first]
        if "input" in first.apart:
            group += islice(tasks, TASKS_PER_INPUT_READ)
        large = (task for task in group if "input" in task.apart)
        input_keys = [keys.payload_key(task.id, "input", task.apart["input"]) for task in large]
        objects = bulk_reads.read(input_keys)
        for task in group:
            loaded = task
            if "input" in task.apart:
                payloads = Payloads(cast(Store, PrefetchedStore(store, dict([next(objects)]))))
                with suppress(DamagedObject):
                    loaded = changed(task, input=payloads.read(task, "input"))
            yield loaded
