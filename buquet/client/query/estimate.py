"""Estimates what it takes to read a whole list on a store without SQL."""

from __future__ import annotations

from buquet.client.query.candidates import candidates_of, estimate_pages
from buquet.client.query.listing import EndedIndex
from buquet.client.query.selection import Selection
from buquet.core import keys
from buquet.core.index import INDEXED_STATUSES
from buquet.ledger.ledger import Ledger
from buquet.store import PAGE, walk


def estimate_list(ledger: Ledger, wanted: Selection) -> tuple[int, dict[str, int]]:
    """Return about how many batches a list will read, and its requests by operation.

    This lists the indexes, but only one page of the batches.
    """
    final = {each for each in wanted.statuses if each.is_final}
    unfinished = objects = listed = 0
    if len(final) < len(wanted.statuses):
        listed = unfinished = sum(1 for _ in candidates_of(walk(ledger.store, keys.READY), wanted))
    if final.issubset(INDEXED_STATUSES):
        since = keys.minute_of(wanted.since) if wanted.since else 0
        until = keys.minute_of(wanted.until) if wanted.until else None
        objects = sum(1 for each in final for _ in EndedIndex(ledger).walk(each, since, until))
        listed += objects
    else:
        page = ledger.store.list(keys.BATCHES)  # a random sample
        pages = estimate_pages(page)
        objects = round(pages * sum(1 for _ in candidates_of(page, wanted)))
        # The journal has at most a record for each batch.
        listed += objects if ledger.journal and wanted.since else round(pages * len(page))
    # A batch that exists only in its first entry takes two reads.
    return unfinished + objects, {"get": 2 * unfinished + objects, "list": listed // PAGE + 1}
