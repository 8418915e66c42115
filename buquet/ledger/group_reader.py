"""`GroupReader`: reads the batches of a group together, on a store that has `BulkReads`."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain, islice

from buquet.core import index, keys
from buquet.core.index import EntryState
from buquet.errors import DamagedObject, StoreError
from buquet.ledger.reader import BatchReader, Loaded
from buquet.store import Stored
from buquet.store.bulk_reads import MAX_BYTES_PER_READ, BulkReads

GroupRead = Loaded | EntryState | None
"""An entry's batch, `STALE` if the entry is gone, or None if it takes `read_entry` to find out."""


class GroupReader(BatchReader):
    """Saves a round trip for each batch of a group."""

    def read_group(self, bulk_reads: BulkReads, entries: Sequence[keys.Entry]) -> list[GroupRead]:
        """Read the batches of some entries. If they are large, read only the first few."""
        begun = self.store.clock.monotonic()
        # In the other order, a prune between two requests could make a stale entry look new.
        pairs = [(keys.batch_key(entry.batch_id), entry.key) for entry in entries]
        objects = (stored for _, stored in bulk_reads.read(list(chain.from_iterable(pairs))))
        results: list[GroupRead] = []
        size = 0
        for entry in entries:
            stored_batch, stored_entry = islice(objects, 2)
            results.append(self._interpret(entry, stored_entry, stored_batch, begun))
            size += sum(len(each.body) for each in (stored_entry, stored_batch) if each)
            if size >= MAX_BYTES_PER_READ:
                break
        return results

    def _interpret(
        self,
        entry: keys.Entry,
        stored_entry: Stored | None,
        stored_batch: Stored | None,
        begun: float,
    ) -> GroupRead:
        with suppress(DamagedObject):
            if stored_batch:
                loaded = self._decode_object(stored_batch, entry.batch_id)
                if index.entry_state(entry, loaded.batch) is EntryState.CURRENT:
                    return loaded
                return None if stored_entry else EntryState.STALE
            if stored_entry and entry.is_first:
                return self._decode_first_entry(stored_entry, entry.key, entry.batch_id, begun)
        return None

    def _prefetch_objects(self, object_keys: Sequence[str]) -> Callable[[str], Loaded | None]:
        """Read objects together. Return a function that loads one, or raises that read's error."""
        found = {}
        problem = None
        try:
            found = self.store.get_many(object_keys)
        except StoreError as error:
            problem = error

        def load(batch_id: str) -> Loaded | None:
            if problem:
                raise problem
            stored = found.get(keys.batch_key(batch_id))
            return self._decode_object(stored, batch_id) if stored else None

        return load
