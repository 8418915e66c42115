"""Lists keys, and turns them into the batches that a task list may have to read."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta
from itertools import islice
from operator import attrgetter

from attrs import define, field, frozen

from buquet.client.query.selection import Selection
from buquet.clock import EPOCH
from buquet.core import keys
from buquet.core.keys import Entry
from buquet.core.model import Batch
from buquet.store import PAGE, Listed, Store, walk

MODIFIED_TIME_TOLERANCE = timedelta(minutes=1)
"""How far a stored object's modification time may differ from the timestamps of its tasks, which
were taken before the write."""

RECENT_TASKS_TO_LIST = 120
"""How many of the newest tasks a list looks for before it scans everything: two pages' worth."""


@frozen
class CandidateBatch:
    """A batch that may have matching tasks, and the last known time at which it changed."""

    batch_id: str
    modified: datetime
    entry: Entry | None = None
    """The entry that led to the batch, if any."""
    needs_object: bool = field(default=False, kw_only=True)
    """Whether the batch matters only if it has an object, so that one read will do."""
    batch: Batch | None = field(default=None, kw_only=True, eq=False)
    """The batch, if it has been read already."""


def candidates_of(listed: Iterable[Listed], wanted: Selection) -> Iterator[CandidateBatch]:
    """Yield a `CandidateBatch` for each listed entry or batch key that may match `wanted`."""
    earliest = earliest_write(wanted)
    for found in listed:
        if entry := keys.parse_entry(found.key):
            if wanted.may_match(entry):
                yield CandidateBatch(entry.batch_id, found.modified, entry)
        elif found.modified >= earliest:
            batch_id = keys.batch_id_of(found.key)
            if batch_id:
                yield CandidateBatch(batch_id, found.modified)


def earliest_write(wanted: Selection) -> datetime:
    """Return the time before which no batch with a wanted task was last written."""
    return wanted.since - MODIFIED_TIME_TOLERANCE if wanted.since else EPOCH


def newest_first(found: Iterable[CandidateBatch]) -> list[CandidateBatch]:
    """Sort candidates by their last known change."""
    return sorted(found, key=attrgetter("modified"), reverse=True)


@frozen
class ListedIndex:
    """The index's first page and its newest entries. A large backlog has more in between."""

    first_page: list[Listed]
    recent: list[CandidateBatch]
    complete_since: datetime
    """No entry that `recent` lacks was written after this time. It is the epoch if none is left."""


@define
class KeyLister:
    """Lists keys for one task list, within its budget of requests."""

    store: Store
    wanted: Selection
    _pages_left: Callable[[], float]
    """Returns how many more pages of keys may be listed."""
    is_partial: bool = field(default=False, init=False)
    """Whether a listing was cut short, so that batches may be missing."""

    def index(self) -> ListedIndex:
        """List the newest entries.

        Entries are sorted by due minute, which is never in the past when they are written. So the
        newest are in the last minutes. Keys can only be listed forwards, so a binary search finds
        the minute at which to start.
        """
        first = self.store.list(keys.READY)
        if len(first) < PAGE:
            return ListedIndex(first, list(candidates_of(first, self.wanted)), EPOCH)
        low = keys.shard_of(first[0].key) // 16
        high = keys.minute_of(self.store.now()) + 1
        later = keys.ready_minute_prefix(high)
        while high - low > 1:
            middle = (low + high) // 2
            page = self.store.list(
                keys.READY, after=keys.ready_minute_prefix(middle), limit=RECENT_TASKS_TO_LIST
            )
            has_enough = len(page) == RECENT_TASKS_TO_LIST and page[-1].key < later
            if has_enough:
                low = middle
            else:
                high = middle
        start = keys.ready_minute_prefix(low)
        if start < first[0].key:
            return ListedIndex(first, self.walk(keys.READY, first), EPOCH)
        recent = self.walk(keys.READY, after=start)
        return ListedIndex(first, recent, keys.time_of_epoch_minute(low))

    def walk(
        self, prefix: str, first: list[Listed] | None = None, *, after: str = ""
    ) -> list[CandidateBatch]:
        """List the keys under `prefix` as candidates, until the budget of requests runs out.

        `first` is the first page of keys, if the caller has already listed it.
        """
        listed = list(first or ())
        if first is None or len(first) == PAGE:
            pages = max(self._pages_left(), 1)
            most = None if math.isinf(pages) else int(pages) * PAGE
            rest = walk(self.store, prefix, after=first[-1].key if first else after)
            listed += islice(rest, most)
            self.is_partial |= len(listed) - len(first or ()) == most
        return list(candidates_of(listed, self.wanted))
