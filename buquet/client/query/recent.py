"""Finds a bucket's batches in the index and the journal, last changed first.

The requests depend on how far back the list is read, and not on the bucket's age.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Iterator
from datetime import datetime
from functools import cached_property, partial
from itertools import groupby, takewhile
from operator import attrgetter

from attrs import define, evolve, field

from buquet.client.query.candidates import (
    MODIFIED_TIME_TOLERANCE,
    CandidateBatch,
    KeyLister,
    ListedIndex,
    candidates_of,
    earliest_write,
    newest_first,
)
from buquet.client.query.journal_reader import JournalReader, whole_since
from buquet.client.query.read_ahead import ReadAhead, read_each, reading_threads
from buquet.client.query.started import (
    MAX_PROBED_BATCHES,
    likely_started,
    may_be_started,
    running_batch_ids,
)
from buquet.clock import EPOCH
from buquet.core import keys
from buquet.core.index import INDEXED_STATUSES
from buquet.core.model import Batch, TaskStatus
from buquet.core.records import WorkerRecord
from buquet.ledger.ledger import Ledger
from buquet.ledger.reader import SINGLE_BATCH_ERRORS
from buquet.store import PAGE, Store, walk

_JOURNAL_END = ""
"""Stands for a batch id, in the candidate that marks how far back the journal has been read."""


@define(eq=False, slots=False)
class RecentBatches:
    """The candidates of one list. A batch may occur more than once."""

    _ledger: Ledger
    """Reads workers' records and probes batches. Neither counts toward the list's budget."""
    _lister: KeyLister
    _index: ListedIndex
    """Listed before the journal: a batch that leaves it in between has a record by then."""
    _records_ahead: ReadAhead
    _probed: set[str] = field(factory=set, init=False)
    _has_reached_since: bool = field(default=False, init=False)
    _journal_listed_at: datetime = field(default=EPOCH, init=False)

    @cached_property
    def _workers(self) -> tuple[WorkerRecord, ...]:
        return tuple(self._ledger.workers.all(threads=reading_threads(self._ledger.store)))

    @cached_property
    def _listed_entries(self) -> list[CandidateBatch]:
        if self._index.complete_since == EPOCH:
            return self._index.recent
        return [*candidates_of(self._index.first_page, self._lister.wanted), *self._index.recent]

    @property
    def _wants_unfinished(self) -> bool:
        return not all(status.is_final for status in self._lister.wanted.statuses)

    def unfinished(self) -> Iterator[CandidateBatch]:
        """Yield all batches of the index."""
        return _merged(self._probe(), self._entries())

    def changed(self) -> Iterator[CandidateBatch]:
        """Yield the batches that have changed since `since`, or as far as the journal is whole."""
        start = whole_since(self._lister.store, self._workers)
        if start is None:
            return
        wanted_since = earliest_write(self._lister.wanted)
        earliest = max(start, wanted_since)
        self._journal_listed_at = self._lister.store.now()
        reader = JournalReader(self._lister.store, earliest, self._records_ahead)
        sources = [self._probe(), self._recorded(reader, earliest)]
        if self._wants_unfinished:
            sources.append(self._entries())
        if any(candidate.batch_id not in self._probed for candidate in self._listed_entries):
            # A cancel or an expiry may have left the entry of such a batch as it is.
            statuses = set(INDEXED_STATUSES).intersection(self._lister.wanted.statuses)
            sources += [
                ended_batches(self._lister.store, each, earliest) for each in sorted(statuses)
            ]
        yield from _before_journal_end(_merged(*sources))
        self._has_reached_since = reader.has_reached_earliest and start <= wanted_since

    def rest(self) -> Iterable[CandidateBatch] | None:
        """Return the other batches that may match, once `changed` has ended.

        Return None if only a walk over all keys can tell, or if that takes fewer requests.
        """
        if not self._has_reached_since:
            return None
        # Their entries are older than `since`, so without an object they can't match.
        unprobed = [
            evolve(candidate, needs_object=True)
            for candidate in (self._entries() if self._wants_unfinished else self._listed_entries)
            if candidate.batch_id not in self._probed
        ]
        if self._wants_unfinished:
            ended = self._ended_meanwhile()
            return None if ended is None else ended + unprobed
        now = self._lister.store.now()
        first_page = self._index.first_page
        last = keys.parse_entry(first_page[-1].key) if len(first_page) == PAGE else None
        if last and last.due <= now.timestamp():
            return None
        return [each for each in unprobed if each.entry and may_be_started(each.entry, now)]

    def _ended_meanwhile(self) -> list[CandidateBatch] | None:
        """Return the batches that may have left the index unseen; None if the journal can't tell.

        The middle of a backlog is listed after the journal, so a batch that ends in between is in
        neither listing.
        """
        if self._index.complete_since == EPOCH:
            return []
        earliest = self._journal_listed_at - MODIFIED_TIME_TOLERANCE
        reader = JournalReader(self._lister.store, earliest, self._records_ahead)
        ended = list(_before_journal_end(self._recorded(reader, earliest)))
        return ended if reader.has_reached_earliest else None

    def _probe(self) -> list[CandidateBatch]:
        """Read the unfinished batches that may have changed since their entries were written."""
        batch_ids = [candidate.batch_id for candidate in self._listed_entries]
        if len(batch_ids) > MAX_PROBED_BATCHES:
            entries = [candidate.entry for candidate in self._listed_entries if candidate.entry]
            running = running_batch_ids(self._workers)
            batch_ids = likely_started(entries, running, self._lister.store.now())
        self._probed = set(batch_ids)
        return probe(self._ledger, self._probed)

    def _entries(self) -> Iterator[CandidateBatch]:
        """Yield the whole index, newest entry first. A backlog is listed only if needed."""
        since = self._index.complete_since
        yield from newest_first(each for each in self._index.recent if each.modified >= since)
        if since > EPOCH:
            # New entries count too: a worker may have replaced an old one since the first listing.
            yield from newest_first(self._lister.walk(keys.READY, self._index.first_page))

    def _recorded(self, reader: JournalReader, earliest: datetime) -> Iterator[CandidateBatch]:
        """Yield the batches in the journal, and then mark the time at which its reading ended."""
        read_until = self._lister.store.latest()
        for recorded_at, entries in reader:
            read_until = recorded_at
            for entry in filter(self._lister.wanted.may_match, entries):
                yield CandidateBatch(entry.batch_id, recorded_at, needs_object=True)
        yield CandidateBatch(_JOURNAL_END, earliest if reader.has_reached_earliest else read_until)


def probe(ledger: Ledger, batch_ids: Collection[str]) -> list[CandidateBatch]:
    """Read batches, and return those that have an object, by their last change."""
    batches = read_each(ledger.store, partial(read_object, ledger), sorted(batch_ids))
    return newest_first(
        CandidateBatch(batch.id, max(task.updated_at for task in batch.tasks), batch=batch)
        for batch in batches
        if batch and batch.tasks
    )


def read_object(ledger: Ledger, batch_id: str) -> Batch | None:
    """Read a batch's object; None if there is none, or if it can't be read, which is logged."""
    try:
        loaded = ledger.load_object(batch_id)
    except SINGLE_BATCH_ERRORS as error:
        ledger.log_skipped(batch_id, error)
        return None
    return loaded.batch if loaded else None


def ended_batches(store: Store, status: TaskStatus, earliest: datetime) -> Iterator[CandidateBatch]:
    """Yield the batches in which tasks have ended with a status, newest first."""
    listed = walk(store, keys.ended_prefix(status))
    parsed = ((key, each.modified) for each in listed if (key := keys.parse_ended(each.key)))
    recent = takewhile(lambda pair: pair[0].minute >= keys.minute_of(earliest), parsed)
    for _, of_minute in groupby(recent, key=lambda pair: pair[0].minute):
        yield from newest_first(CandidateBatch(key.batch_id, at) for key, at in of_minute)


def _before_journal_end(candidates: Iterable[CandidateBatch]) -> Iterator[CandidateBatch]:
    return takewhile(lambda each: each.batch_id != _JOURNAL_END, candidates)


def _merged(*sources: Iterable[CandidateBatch]) -> Iterator[CandidateBatch]:
    return iter(heapq.merge(*sources, key=attrgetter("modified"), reverse=True))
