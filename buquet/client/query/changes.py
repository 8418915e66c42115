"""Finds the batches that have changed since the last poll, for `tail`."""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from itertools import chain, takewhile

from attrs import Factory, define, field

from buquet.client.query.candidates import MODIFIED_TIME_TOLERANCE, ended_batches
from buquet.client.query.journal_reader import READ_ERRORS, RecordLister, entries_of, whole_since
from buquet.client.query.started import likely_started, running_batch_ids
from buquet.core import keys
from buquet.core.model import TaskStatus
from buquet.ledger.ledger import Ledger
from buquet.ledger.reader import SINGLE_BATCH_ERRORS, ListedEntry
from buquet.store import PAGE, Listed, walk

logger = logging.getLogger(__name__)


PROBES_PER_POLL = 4
"""How many unfinished batches a poll reads to notice claims. Each read delays the next poll."""

CHECK_JOURNAL_EVERY = timedelta(seconds=30)
"""How often to ask whether the journal is whole, which takes several requests."""

ChangedBatch = tuple[str, datetime]
"""A batch's id, and a time that is no earlier than its change."""


@define(eq=False)
class BatchChanges:
    """Polls a queue. In a large bucket it reads the journal, and elsewhere it lists all keys."""

    _ledger: Ledger
    _pause: Callable[[], bool]
    """Waits until the next request is allowed. It returns True if the poll should end."""
    _records: RecordLister = field(
        default=Factory(lambda self: RecordLister(self._ledger.store), takes_self=True), init=False
    )
    _is_large: bool = field(default=False, init=False)
    _whole_since: datetime | None = field(default=None, init=False)
    _checked_at: datetime | None = field(default=None, init=False)
    """The `earliest` of the poll that last asked since when the journal is whole."""
    _running: set[str] = field(factory=set, init=False)
    _etags: dict[str, str | None] = field(factory=dict, init=False)
    """Of the batches that have been probed, the most recent last."""

    def since(self, earliest: datetime) -> list[str]:
        """Return the ids of the batches that may have changed since a time, oldest first."""
        # List the index first. If a batch leaves it meanwhile, the batch has an object and a
        # journal record by the time those are listed.
        entries = list(self._paced(self._ledger.entries()))
        found = {
            each.entry.batch_id: each.modified for each in entries if each.modified >= earliest
        }
        found.update(self._paced(self._written(entries, earliest)))
        return sorted(found, key=found.__getitem__)

    def _paced[T](self, items: Iterable[T]) -> Iterator[T]:
        return takewhile(lambda _: not self._pause(), items)

    def _written(
        self, entries: Sequence[ListedEntry], earliest: datetime
    ) -> Iterator[ChangedBatch]:
        """Yield the batches whose objects have been written since a time."""
        if not self._ledger.journal:
            return self._walk(earliest)
        if not self._is_large:  # one page shows every change at once, for fewer requests
            page = self._ledger.store.list(keys.BATCHES)
            self._is_large = len(page) == PAGE
            if not self._is_large:
                return _written_since(page, earliest)
        unchecked_since = self._checked_at or earliest
        if self._checked_at is None or earliest - self._checked_at >= CHECK_JOURNAL_EVERY:
            workers = tuple(self._ledger.workers.all())
            self._running = running_batch_ids(workers)
            self._whole_since = whole_since(self._ledger.store, workers)
            self._checked_at = earliest
        if self._whole_since is None or self._whole_since > unchecked_since:
            # The polls since the last check may have missed batches.
            return self._walk(unchecked_since)
        return chain(self._recorded(earliest), self._changed_in_place(entries, earliest))

    def _walk(self, earliest: datetime) -> Iterator[ChangedBatch]:
        return _written_since(self._paced(walk(self._ledger.store, keys.BATCHES)), earliest)

    def _recorded(self, earliest: datetime) -> Iterator[ChangedBatch]:
        store = self._ledger.store
        # A slow write shows up long after the time in its key.
        oldest = earliest - MODIFIED_TIME_TOLERANCE
        try:
            for record, written_at in self._records.listed():
                if record.at < oldest:
                    return
                if written_at >= earliest:
                    yield from ((entry.batch_id, written_at) for entry in entries_of(store, record))
        except READ_ERRORS as error:
            logger.warning("The journal can't be read, so this poll walks all keys: %s", error)
            yield from self._walk(earliest)

    def _changed_in_place(
        self, entries: Sequence[ListedEntry], earliest: datetime
    ) -> Iterator[ChangedBatch]:
        """Yield unfinished batches whose changes have left their entries as they are."""
        now = self._ledger.now()
        likely = likely_started((listed.entry for listed in entries), self._running, now)
        probed = self._next_to_probe(likely)
        for batch_id in probed:
            if self._has_changed(batch_id):
                yield batch_id, now
        if len(probed) < len(entries):
            for status in (TaskStatus.CANCELLED, TaskStatus.EXPIRED):
                ended = ended_batches(self._ledger.store, status, earliest)
                yield from ((candidate.batch_id, candidate.modified) for candidate in ended)

    def _next_to_probe(self, batch_ids: Iterable[str]) -> list[str]:
        """Take the batches in turns: first those that were never probed."""
        wanted = dict.fromkeys(batch_ids)
        self._etags = {key: etag for key, etag in self._etags.items() if key in wanted}
        return [*(key for key in wanted if key not in self._etags), *self._etags][:PROBES_PER_POLL]

    def _has_changed(self, batch_id: str) -> bool:
        etag = self._etags.pop(batch_id, None)
        try:
            loaded = self._ledger.load_object(batch_id, etag)
        except SINGLE_BATCH_ERRORS as error:
            self._ledger.log_skipped(batch_id, error)
            loaded = None
        self._etags[batch_id] = loaded.etag if loaded else etag
        return loaded is not None


def _written_since(objects: Iterable[Listed], earliest: datetime) -> Iterator[ChangedBatch]:
    for listed in objects:
        batch_id = keys.batch_id_of(listed.key)
        if batch_id and listed.modified >= earliest:
            yield batch_id, listed.modified
