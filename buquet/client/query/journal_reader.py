"""Reads the journal for a list, and tells how far back it can be relied on."""

import logging
from collections.abc import Iterable, Iterator
from datetime import datetime
from functools import partial
from itertools import islice
from typing import cast

from attrs import define, field

from buquet.client.query.candidates import MODIFIED_TIME_TOLERANCE
from buquet.client.query.read_ahead import PrefetchedStore, ReadAhead
from buquet.core import keys
from buquet.core.keys import Entry
from buquet.core.records import WorkerRecord
from buquet.errors import DamagedObject, StoreAccessDenied, StoreRefused
from buquet.store import Store, journal, walk
from buquet.store.abilities import abilities_of
from buquet.store.journal import Record

logger = logging.getLogger(__name__)

READ_ERRORS = (DamagedObject, StoreAccessDenied, StoreRefused)
"""The errors after which a list goes on without the journal."""


def whole_since(store: Store, workers: Iterable[WorkerRecord]) -> datetime | None:
    """Read since when the journal lacks no record; None if it may lack any, even the newest.

    Read `workers` first. A worker that leaves in between has left its trace by then.
    """
    # These objects show when changes were last made without records.
    traces = [_written_at(store, key) for key in (keys.STOPPED_WORKERS, keys.LAST_COPY)]
    gaps = [written_at + MODIFIED_TIME_TOLERANCE for written_at in traces if written_at]
    gaps += [worker.lease_expires_at for worker in workers if not worker.keeps_journal]
    start = journal.read_start(store)
    if start is None:
        return None
    start = max([start, *gaps])
    return start if start < store.now() else None


def _written_at(store: Store, key: str) -> datetime | None:
    if store.get(key) is None:  # as is usual, and a GET costs a twelfth of a LIST
        return None
    return next((listed.modified for listed in store.list(key, limit=1)), None)


@define(eq=False)
class RecordLister:
    """Lists the journal, and warns once if it has other objects."""

    _store: Store
    _has_warned: bool = field(default=False, init=False)

    def listed(self) -> Iterator[tuple[Record, datetime]]:
        """Yield each record, newest first, and when it was written."""
        for listed in walk(self._store, journal.JOURNAL):
            if record := journal.parse_record_key(listed.key):
                yield record, listed.modified
            elif not self._has_warned:
                self._has_warned = True
                logger.warning("Skipping %r, which is no record of the journal.", listed.key)


@define(eq=False)
class JournalReader:
    """Reads records, newest first, until one is older than `earliest` or can't be read."""

    _store: Store
    earliest: datetime
    _ahead: ReadAhead
    has_reached_earliest: bool = field(default=False, init=False)
    """Whether all records since `earliest` have been read. If the journal just ends, a lifecycle
    rule may have deleted the rest."""

    def __iter__(self) -> Iterator[tuple[datetime, list[Entry]]]:
        """Yield the time and the entries of each record."""
        records = (record for record, _ in RecordLister(self._store).listed())
        try:
            while listed := list(islice(records, self._ahead.size)):
                recent = [record for record in listed if record.at >= self.earliest]
                found = self._read(recent)
                yield from zip((record.at for record in recent), found, strict=True)
                if len(recent) < len(listed):
                    self.has_reached_earliest = True
                    return
        except READ_ERRORS as error:
            logger.warning("The journal can't be read, so lists walk all keys: %s", error)

    def _read(self, records: list[Record]) -> list[list[Entry]]:
        store = self._store
        if bulk_reads := abilities_of(store).bulk_reads:
            found = bulk_reads.read([record.key for record in records if not record.entry_in_key])
            store = cast(Store, PrefetchedStore(store, dict(found)))
        return self._ahead.read(partial(entries_of, store), records)


def entries_of(store: Store, record: Record) -> list[Entry]:
    """Return the entries that a record names, or raise `DamagedObject`."""
    entries = [keys.parse_entry(key) for key in journal.read_entries(store, record)]
    if None in entries:
        raise DamagedObject(record.key, "it names a key that is no entry")
    return [entry for entry in entries if entry]
