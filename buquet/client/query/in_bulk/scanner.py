"""Finds the candidates for a list by letting the server search the objects' bodies."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from attrs import evolve, frozen

from buquet.client.query.candidates import (
    RECENT_TASKS_TO_LIST,
    CandidateBatch,
    JournalProgress,
    KeyLister,
    candidates_of,
    earliest_write,
    newest_first,
)
from buquet.client.query.in_bulk.reads import read_batches
from buquet.client.query.selection import Selection
from buquet.client.query.words import header_spellings, required_words
from buquet.clock import EPOCH
from buquet.core import keys
from buquet.core.model import TaskStatus
from buquet.core.times import rfc3339
from buquet.ledger.ledger import Ledger
from buquet.store import PAGE, Listed
from buquet.store.bulk_reads import BulkReads, ObjectFilter

SEARCHED_BATCHES_PER_READ = 50
"""Reading one batch is taken to cost as much as letting the store search this many."""


@frozen
class BulkScanner:
    """Implements `Scanner`."""

    _ledger: Ledger
    _bulk_reads: BulkReads

    def walk(
        self, lister: KeyLister, prefix: str, first: list[Listed] | None, after: str
    ) -> list[CandidateBatch]:
        """Let the server search under a prefix, unless the first page has the whole index."""
        wanted = lister.wanted
        if prefix != keys.BATCHES and first is not None and len(first) != PAGE:
            return list(candidates_of(first, wanted))
        object_filter = _object_filter(wanted)
        matches = candidates_of(self._bulk_reads.search(prefix, object_filter, after=after), wanted)
        if prefix == keys.BATCHES or object_filter == ObjectFilter():
            return list(matches)
        # An entry that doesn't match may belong to a batch whose object does.
        matching_ids = {each.batch_id for each in matches}
        entries = candidates_of(
            self._bulk_reads.search(prefix, ObjectFilter(), after=after), wanted
        )
        return [evolve(each, needs_object=each.batch_id not in matching_ids) for each in entries]

    def probe(self, batch_ids: Collection[str]) -> list[CandidateBatch]:
        """Read batches together, and note only when each has last changed."""
        candidates = [CandidateBatch(each, EPOCH, needs_object=True) for each in sorted(batch_ids)]
        # Reading a batch again is cheap, and keeping all of them could take too much memory.
        return newest_first(
            CandidateBatch(batch.id, max(task.updated_at for task in batch.tasks))
            for batch, _ in read_batches(self._ledger, self._bulk_reads, candidates)
            if batch and batch.tasks
        )

    def with_objects(self, lister: KeyLister, batch_ids: set[str]) -> Iterable[CandidateBatch]:
        """Pick the batches from a search, or leave it to the list to try reading each object."""
        if is_search_cheaper(lister, len(batch_ids)):
            return [each for each in lister.objects if each.batch_id in batch_ids]
        started = (each for each in lister.all_entries if each.batch_id in batch_ids)
        return (evolve(each, needs_object=True) for each in started)

    def is_journal_useful(self, lister: KeyLister, progress: JournalProgress) -> bool:
        """Compare the reads that the journal has led to with a search."""
        return not is_search_cheaper(lister, progress.entry_count)


def is_search_cheaper(lister: KeyLister, reads: int) -> bool:
    """Return whether a list that has read this many batches should search for the rest.

    A search examines the whole history, which would slow down a list of a few recent tasks.
    """
    if reads <= RECENT_TASKS_TO_LIST:
        return False
    return reads * SEARCHED_BATCHES_PER_READ > lister.walk_requests * PAGE


def _object_filter(wanted: Selection) -> ObjectFilter:
    words = [[word.encode() for word in group] for group in required_words(wanted)]
    if wanted.statuses and TaskStatus.PENDING not in wanted.statuses:  # which isn't stored
        words.append([f'"{status}"'.encode() for status in wanted.statuses])
    return ObjectFilter(
        words=(*header_spellings(wanted), *words),
        written_since=earliest_write(wanted),
        updated_before=rfc3339(wanted.until) if wanted.until else "",
    )
