"""Keeps the few batches that a process reads again and again, so that it decodes each only once.

Every ordered submit reads its sequence's last batches. Every submit and every check of a dependent
reads its dependency's batch, which has a mark for each of the other dependents. A wait for one of
Celery's calls reads its batch dozens of times per second.
"""

from collections import OrderedDict
from collections.abc import Iterable
from contextlib import suppress

from attrs import define, field

from buquet.core.model import Batch
from buquet.ledger.reader import BatchReader, Loaded

MAX_BATCHES = 16

MAX_AGE_SECONDS = 60.0
"""For how long a batch is kept. A conditional read can't tell an unchanged batch from a deleted
one, so a batch may seem to exist for this long after it was pruned."""


@define(eq=False)
class RecentBatches:
    """Reads batches on condition that they have changed. Threads can share it.

    All readers get the same tasks, so never pass them to users, who may change an input in place.
    """

    _reader: BatchReader
    _by_id: OrderedDict[str, tuple[Loaded, float]] = field(factory=OrderedDict, init=False)

    def load(self, batch_id: str) -> Loaded | None:
        """Read a batch; None if there is none."""
        known, known_at = self._by_id.get(batch_id, (None, 0.0))
        if self._reader.store.clock.monotonic() - known_at > MAX_AGE_SECONDS:
            known = None
        loaded = self._reader.load(batch_id, unless=known)
        if loaded:
            self.remember(loaded)
        return loaded or known

    def load_objects(self, batch_ids: Iterable[str]) -> dict[str, Loaded]:
        """Read a few batches from `tasks/` together. Missing ones are left out."""
        found = self._reader.load_objects(batch_ids, lambda key: self._by_id.get(key, (None,))[0])
        for loaded in found.values():
            self.remember(loaded)
        return found

    def batch(self, batch_id: str) -> Batch | None:
        """Read a batch as `load` does, for a caller that will not write it."""
        loaded = self.load(batch_id)
        return loaded.batch if loaded else None

    def remember(self, loaded: Loaded) -> None:
        """Keep a batch that has just been read or written."""
        if loaded.etag is None:
            return
        self._by_id.pop(loaded.batch.id, None)
        self._by_id[loaded.batch.id] = loaded, self._reader.store.clock.monotonic()
        if len(self._by_id) > MAX_BATCHES:
            with suppress(KeyError):  # other threads have made room
                self._by_id.popitem(last=False)
