"""Finds the candidates for a list with a request for each page of keys, and for each batch."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from functools import partial
from itertools import islice

from attrs import frozen

from buquet.client.query.candidates import (
    CandidateBatch,
    JournalProgress,
    KeyLister,
    candidates_of,
    newest_first,
)
from buquet.client.query.listed import FEW_READS
from buquet.client.query.read_ahead import read_each
from buquet.core.model import Batch
from buquet.ledger.ledger import Ledger
from buquet.ledger.reader import SINGLE_BATCH_ERRORS
from buquet.store import PAGE, Listed, walk


@frozen
class KeyScanner:
    """Implements `Scanner`."""

    _ledger: Ledger
    """Probes batches, which doesn't count toward the list's budget."""

    def walk(
        self, lister: KeyLister, prefix: str, first: list[Listed] | None, after: str
    ) -> list[CandidateBatch]:
        """List keys page by page, until the budget of requests runs out."""
        listed = list(first or ())
        if first is None or len(first) == PAGE:
            pages = max(lister.pages_left(), 1)
            most = None if math.isinf(pages) else int(pages) * PAGE
            rest = walk(lister.store, prefix, after=first[-1].key if first else after)
            listed += islice(rest, most)
            lister.meter.has_run_out |= len(listed) - len(first or ()) == most
        return list(candidates_of(listed, lister.wanted))

    def probe(self, batch_ids: Collection[str]) -> list[CandidateBatch]:
        """Read batches in parallel, and keep them, so that the list need not read them again."""
        read = partial(read_object, self._ledger)
        return newest_first(
            CandidateBatch(batch.id, max(task.updated_at for task in batch.tasks), batch=batch)
            for batch in read_each(self._ledger.store, read, sorted(batch_ids))
            if batch and batch.tasks
        )

    def with_objects(self, lister: KeyLister, batch_ids: set[str]) -> Iterable[CandidateBatch]:
        """Pick the batches from the keys of all objects."""
        return [each for each in lister.objects if each.batch_id in batch_ids]

    def is_journal_useful(self, lister: KeyLister, progress: JournalProgress) -> bool:
        """Compare the requests for the journal with the reads and listings that it spares."""
        if progress.requests <= len(progress.unwanted_ids) + FEW_READS:
            return True
        # A large bucket may take a request for each batch, so that its age makes no list slower.
        return (
            not lister.is_small
            and progress.requests <= len(progress.batch_ids) + lister.walk_requests
        )


def read_object(ledger: Ledger, batch_id: str) -> Batch | None:
    """Read a batch's object; None if there is none, or if it can't be read, which is logged."""
    try:
        loaded = ledger.load_object(batch_id)
    except SINGLE_BATCH_ERRORS as error:
        ledger.log_skipped(batch_id, error)
        return None
    return loaded.batch if loaded else None
