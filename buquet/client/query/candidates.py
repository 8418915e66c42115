"""Lists keys, and turns them into the batches that a task list may have to read."""

from collections.abc import Collection, Iterable, Iterator
from datetime import datetime, timedelta
from functools import cached_property
from itertools import groupby
from operator import attrgetter
from typing import Protocol

from attrs import define, field, frozen

from buquet.client.query.budget import MeteredStore
from buquet.client.query.selection import Selection
from buquet.clock import EPOCH
from buquet.core import keys
from buquet.core.keys import EndedKey, Entry
from buquet.core.model import Batch, TaskStatus
from buquet.store import PAGE, Listed, Store, walk

MODIFIED_TIME_TOLERANCE = timedelta(minutes=1)
"""How far a stored object's modification time may differ from the timestamps of its tasks, which
were taken before the write."""

RECENT_TASKS_TO_LIST = 120
"""How many of the newest tasks a list looks for before it scans everything: two pages' worth."""

SMALL_BUCKET_PAGES = 5
"""A bucket is small if about this many requests list all its batches."""

READ_SHARE_OF_BUDGET = 0.38
"""The fraction of a search's allowed requests that is reserved for reading batches rather than
listing keys. It is doubled when pending tasks are wanted, since a batch that exists only in its
first entry takes two reads."""

ListedEnded = tuple[EndedKey, datetime]
"""An `ended` key, and the time when it was written."""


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

    def looks_copied(self, batch: Batch) -> bool:
        """Return whether the batch was written long after its last change, as in a copied store."""
        if self.needs_object:
            return False  # its time is that of a record or an old entry, and not of its own write
        if any(task.status is TaskStatus.RUNNING for task in batch.tasks):
            return False  # its worker writes the batch to park the entry
        times = [task.updated_at for task in batch.tasks] + [mark.at for mark in batch.marks]
        return self.modified - max([EPOCH, *times]) > MODIFIED_TIME_TOLERANCE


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

    entries: list[CandidateBatch]
    complete_since: datetime = EPOCH
    """No entry that `entries` lacks was written after this time."""

    @property
    def has_gap(self) -> bool:
        """Whether entries have been left out."""
        return self.complete_since > EPOCH


@define
class JournalProgress:
    """What a list has read of the journal, and what that has cost."""

    unwanted_ids: set[str]
    """The batches that the journal shows to be of other types, which need not be read."""
    batch_ids: set[str] = field(factory=set)
    entry_count: int = 0
    requests: float = 0.0


class Scanner(Protocol):
    """The steps of a search for candidates that `by_key` and `in_bulk` take differently."""

    def walk(
        self, lister: KeyLister, prefix: str, first: list[Listed] | None, after: str
    ) -> list[CandidateBatch]:
        """Implement `KeyLister.walk`."""

    def probe(self, batch_ids: Collection[str]) -> list[CandidateBatch]:
        """Read batches, and return those that have an object, by their last change."""

    def with_objects(self, lister: KeyLister, batch_ids: set[str]) -> Iterable[CandidateBatch]:
        """Find those batches that have an object, among too many to probe."""

    def is_journal_useful(self, lister: KeyLister, progress: JournalProgress) -> bool:
        """Return whether reading more of the journal is cheaper than a walk over all keys."""


@define(slots=False)
class KeyLister:
    """Lists keys for one task list, within its budget of requests."""

    store: Store
    wanted: Selection
    meter: MeteredStore
    scanner: Scanner

    @cached_property
    def first_entries(self) -> list[Listed]:
        """The first page of the index."""
        return self.store.list(keys.READY)

    @cached_property
    def all_entries(self) -> list[CandidateBatch]:
        """The whole index, newest first."""
        return newest_first(self.walk(keys.READY, self.first_entries))

    @cached_property
    def first_objects(self) -> list[Listed]:
        """The first page of the batches' objects."""
        return self.store.list(keys.BATCHES)

    @cached_property
    def objects(self) -> list[CandidateBatch]:
        """All batches that have an object, last changed first."""
        return newest_first(self.walk(keys.BATCHES, self.first_objects))

    @cached_property
    def is_small(self) -> bool:
        """Whether `objects` takes only a few requests."""
        return estimate_pages(self.first_objects) <= SMALL_BUCKET_PAGES

    @cached_property
    def walk_requests(self) -> float:
        """About how many requests `objects` takes."""
        return min(estimate_pages(self.first_objects), self.pages_left())

    def first_page_reaches(self, moment: datetime) -> bool:
        """Return whether `first_entries` has all entries that are due by a time."""
        next_minute = keys.ready_minute_prefix(keys.minute_of(moment) + 1)
        return len(self.first_entries) < PAGE or self.first_entries[-1].key >= next_minute

    @cached_property
    def index(self) -> ListedIndex:
        """The oldest and the newest entries.

        Entries are sorted by due minute, which is never in the past when they are written. So the
        newest are in the last minutes. Keys can only be listed forwards, so a binary search finds
        the minute at which to start.
        """
        first = self.first_entries
        if self.first_page_reaches(self.store.now()):
            return ListedIndex(self.all_entries)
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
        if start < first[-1].key:
            return ListedIndex(self.all_entries)
        entries = [*candidates_of(first, self.wanted), *self.walk(keys.READY, after=start)]
        return ListedIndex(newest_first(entries), keys.time_of_epoch_minute(low))

    def walk(
        self, prefix: str, first: list[Listed] | None = None, *, after: str = ""
    ) -> list[CandidateBatch]:
        """List the keys under `prefix` as candidates.

        `first` is the first page of keys, if the caller has already listed it.
        """
        return self.scanner.walk(self, prefix, first, after)

    def pages_left(self) -> float:
        """Return how many more pages of keys the budget allows."""
        reads = 2 if TaskStatus.PENDING in self.wanted.statuses else 1
        return self.meter.most * (1 - reads * READ_SHARE_OF_BUDGET) - self.meter.spent


def estimate_pages(first_objects: list[Listed]) -> float:
    """Estimate the pages of all batches from the first. Their ids start with random digits."""
    last = keys.batch_id_of(first_objects[-1].key) if len(first_objects) == PAGE else None
    return 16**8 / (int(last[:8], 16) + 1) if last else 1


def walk_ended(
    store: Store, status: TaskStatus, since: int, until: int | None = None
) -> Iterator[ListedEnded]:
    """Yield a status's `ended` keys between two minutes, newest minute first."""
    after = "" if until is None else EndedKey(status, until, "").key
    for listed in walk(store, keys.ended_prefix(status), after=after):
        if key := keys.parse_ended(listed.key):
            if key.minute < since:
                return
            yield key, listed.modified


def walk_selected_ended(
    store: Store, status: TaskStatus, wanted: Selection
) -> Iterator[ListedEnded]:
    """Walk the `ended` keys of a status that lie between a selection's `since` and `until`."""
    until = keys.minute_of(wanted.until) if wanted.until else None
    return walk_ended(store, status, wanted.first_minute, until)


def ended_batches(store: Store, status: TaskStatus, earliest: datetime) -> Iterator[CandidateBatch]:
    """Yield the batches in which tasks have ended with a status, newest first."""
    recent = walk_ended(store, status, keys.minute_of(earliest))
    for _, of_minute in groupby(recent, key=lambda listed: listed[0].minute):
        yield from newest_first(CandidateBatch(key.batch_id, at) for key, at in of_minute)
