"""Lists tasks, last changed first, reading batches only as they are needed."""

from __future__ import annotations

import heapq
import logging
import math
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta
from functools import lru_cache
from itertools import chain, groupby, islice, repeat
from operator import itemgetter
from typing import cast

from attrs import evolve

from buquet.client.query import sql
from buquet.client.query.budget import BudgetExhausted, MeteredStore, needs_budget
from buquet.client.query.bulk import read_batches, with_inputs
from buquet.client.query.candidates import MODIFIED_TIME_TOLERANCE, CandidateBatch, KeyLister
from buquet.client.query.listed import ListedCandidates
from buquet.client.query.read_ahead import (
    MAX_BULK_ROUND,
    BulkReadAhead,
    ReadAhead,
    read_each,
    reading_threads,
)
from buquet.client.query.selection import Selection
from buquet.client.query.sort_buffer import SortBuffer
from buquet.client.query.started import read_object
from buquet.clock import EPOCH
from buquet.core import keys
from buquet.core.index import ABANDONED_ENTRY_AGE, INDEXED_STATUSES
from buquet.core.keys import EndedKey, Entry, minute_of
from buquet.core.model import Batch, Task, TaskStatus
from buquet.core.timing import ended_at
from buquet.errors import StoreAccessDenied
from buquet.ledger.ledger import Ledger
from buquet.ledger.reader import SINGLE_BATCH_ERRORS, Loaded
from buquet.store import PAGE, Store, walk
from buquet.store.abilities import abilities_of
from buquet.store.base import SqlStore
from buquet.store.bulk_reads import BulkReads

logger = logging.getLogger("buquet.client.query.ended")  # users filter by this name

MAX_SORTED_BATCHES = 50
"""The most batches that are read and sorted before the next task is yielded, without SQL. With a
journal, only those count that look copied: to put them in order, a list would have to read all."""

TASKS_PER_ROUND = (1, 50, 150, 1000, 10_000)
"""How many tasks a list on SQLite puts in order before it reads them. The last number repeats.

Only the tasks of one round are kept in memory, so a batch may be read again in the next.
"""

CACHED_BATCHES = 64
"""How many batches are remembered while walking the index, since several keys may lead to one."""

MAX_FIRST_PAGE_REQUESTS = 140
"""How many store requests the command line or dashboard may make for the first page of a task list,
or for a quick count. Reads of workers' records and of the batches that they are busy with are
extra."""


class Search:
    """Iterates over the selected tasks, last changed first.

    If the store `needs_budget`, it stops after `most_requests` requests. It calls `advance` with
    the number of batches whenever it has read some.
    """

    def __init__(
        self,
        ledger: Ledger,
        wanted: Selection,
        most_requests: float = math.inf,
        advance: Callable[[int], object] = lambda _: None,
    ) -> None:
        self._wanted = wanted
        self._unmetered = ledger
        self._most = most_requests if needs_budget(ledger.store) else math.inf
        self._bulk_reads = abilities_of(ledger.store).bulk_reads
        self._meter = MeteredStore(ledger.store, self._most)
        self._ledger = ledger if math.isinf(self._most) else Ledger(cast(Store, self._meter))
        self._ahead = self._new_read_ahead(advance)
        self._advance = advance
        self._lister: KeyLister | None = None
        self._is_exhausted = False
        self.examined = 0
        """How many tasks have been read so far."""

    @property
    def is_truncated(self) -> bool:
        """Whether tasks may be missing because the request budget ran out."""
        return self._is_exhausted or (self._lister is not None and self._lister.is_partial)

    def __iter__(self) -> Iterator[Task]:
        """Iterate over the matching tasks, up to the selection's limit.

        Raises:
            InvalidOptions: at the end, if the types of a wanted queue are not known.
        """
        return islice(self._tasks(), self._wanted.limit)

    def _tasks(self) -> Iterator[Task]:
        wanted = self._wanted
        unfinished = [each for each in wanted.statuses if not each.is_final]
        indexed = sorted(each for each in wanted.statuses if each in INDEXED_STATUSES)
        if len(unfinished) + len(indexed) < len(wanted.statuses):
            yield from self._tasks_from_batches(wanted)
        else:
            if unfinished:
                yield from self._tasks_from_batches(evolve(wanted, statuses=unfinished))
            try:
                yield from heapq.merge(*map(self._ended_tasks, indexed), key=ended_at, reverse=True)
            except BudgetExhausted:
                self._is_exhausted = True
        if wanted.queues and not self.is_truncated:
            wanted.queues.require_known()

    def _ended_tasks(self, status: TaskStatus) -> Iterator[Task]:
        wanted = evolve(self._wanted, statuses=[status])
        store = self._ledger.store
        if isinstance(store, SqlStore) and sql.has_more_keys_than(
            store, keys.ended_prefix(status), MAX_SORTED_BATCHES
        ):
            return self._tasks_from_batches(wanted)
        since = minute_of(wanted.since) if wanted.since else 0
        until = minute_of(wanted.until) if wanted.until else None
        if self._bulk_reads:
            lister = KeyLister(store, wanted, self._meter)
            groups = _ended_candidates(EndedIndex(self._ledger).walk(status, since, until), lister)
            return self._tasks_in_bulk(self._bulk_reads, groups, wanted)
        return self._matching(
            EndedIndex(self._ledger).tasks(status, since, until, self._ahead), wanted
        )

    def _tasks_from_batches(self, wanted: Selection) -> Iterator[Task]:
        """Read batches, newest first, and yield their matching tasks, last changed first.

        A task is held back until no unread batch can have a newer one.
        """
        store = self._ledger.store
        if isinstance(store, SqlStore):
            tasks = self._read_in_order(sql.candidate_tasks(store, wanted))
            yield from self._matching(tasks, wanted)
            return
        self._lister = KeyLister(store, wanted, self._meter)
        listed = ListedCandidates(self._unmetered, self._lister, self._new_read_ahead())
        if self._bulk_reads:
            yield from self._tasks_in_bulk(self._bulk_reads, listed, wanted)
            return
        held = SortBuffer(MAX_SORTED_BATCHES)
        precision = timedelta(seconds=1)
        try:
            for candidates in self._rounds(listed):
                yield from held.release(after=candidates[0].modified - precision)
                batches = self._ahead.read(self._read, candidates)
                for candidate, batch in zip(candidates, batches, strict=True):
                    if batch:
                        is_counted = not self._ledger.journal or _looks_copied(batch, candidate)
                        held.add(self._matching(batch.tasks, wanted), is_counted=is_counted)
                    yield from held.release(after=candidate.modified - precision)
        except BudgetExhausted:
            self._is_exhausted = True
        yield from held.release(after=None)

    def _tasks_in_bulk(
        self, bulk_reads: BulkReads, groups: Iterable[Iterable[CandidateBatch]], wanted: Selection
    ) -> Iterator[Task]:
        """Yield the matching tasks of candidates, last changed first."""
        # Large inputs are checked after sorting, so that those of many batches are read together.
        without_input = evolve(wanted, input=None, arguments=None)

        def may_match(task: Task) -> bool:
            return (without_input if "input" in task.apart else wanted).matches(task)

        def in_order() -> Iterator[Task]:
            held = SortBuffer(sql.MAX_SORTED_COPIES)
            for candidates in self._rounds(groups):
                batches = read_batches(self._ledger, bulk_reads, candidates)
                for candidate in candidates:
                    yield from held.release(after=candidate.modified)
                    batch, size = next(batches)
                    self._ahead.count(1)
                    if batch and batch.tasks:
                        held.add(
                            filter(may_match, batch.tasks),
                            is_counted=_looks_copied(batch, candidate),
                            bytes_per_task=size // len(batch.tasks),
                        )
            yield from held.release(after=None)

        if wanted == without_input:
            return in_order()
        return self._matching(with_inputs(self._ledger.store, bulk_reads, in_order()), wanted)

    def _read(self, candidate: CandidateBatch) -> Batch | None:
        if candidate.batch:
            return candidate.batch
        if candidate.needs_object:
            return read_object(self._ledger, candidate.batch_id)
        return read_batch(self._ledger, candidate.batch_id, candidate.entry)

    def _read_in_order(self, candidates: Iterator[sql.CandidateTask]) -> Iterator[Task]:
        """Yield the tasks of candidates that are in order, reading a batch once in a round."""

        @lru_cache(1)  # a large batch spans several rounds
        def read(candidate: CandidateBatch) -> tuple[Task, ...]:
            batch = read_batch(self._ledger, candidate.batch_id, candidate.entry)
            self._advance(1)
            return batch.tasks if batch else ()

        for size in chain(TASKS_PER_ROUND, repeat(TASKS_PER_ROUND[-1])):
            batch_by_task_id = {each.task_id: each.batch for each in islice(candidates, size)}
            if not batch_by_task_id:
                return
            tasks: dict[str, Task] = {}
            for task_id, batch in batch_by_task_id.items():
                if task_id not in tasks:
                    tasks |= {each.id: each for each in read(batch) if each.id in batch_by_task_id}
                if task_id in tasks:
                    yield tasks.pop(task_id)

    def _rounds(self, groups: Iterable[Iterable[CandidateBatch]]) -> Iterator[list[CandidateBatch]]:
        """Yield each batch once, in lists of those to read together."""
        seen: set[str] = set()

        def unseen(group: Iterable[CandidateBatch]) -> Iterator[CandidateBatch]:
            for candidate in group:
                if candidate.batch_id not in seen:
                    seen.add(candidate.batch_id)
                    yield candidate

        for group in groups:
            unread = unseen(group)
            while candidates := list(islice(unread, self._ahead.size)):
                yield candidates

    def _new_read_ahead(self, advance: Callable[[int], object] = lambda _: None) -> ReadAhead:
        if self._bulk_reads:
            return BulkReadAhead(1, lambda: math.inf, advance)
        threads = reading_threads(self._unmetered.store)
        return ReadAhead(threads, lambda: self._most - self._meter.spent, advance)

    def _matching(self, tasks: Iterable[Task], wanted: Selection) -> Iterator[Task]:
        for task in tasks:
            self.examined += 1
            try:
                if wanted.matches(task):
                    yield task
            except SINGLE_BATCH_ERRORS as error:  # a filter on the input may have to read it
                self._ledger.log_skipped(task.batch_id, error)


def _ended_candidates(
    listed: Iterable[tuple[EndedKey, datetime]], lister: KeyLister
) -> Iterator[Iterable[CandidateBatch]]:
    """Yield the batches of the newest `ended` keys, and search for the rest if there are many."""
    unread: list[CandidateBatch] = []
    for count, (key, _) in enumerate(listed):
        # A key's write time is only that of its first task.
        minute_end = keys.time_of_epoch_minute(key.minute + 1)
        if lister.is_search_cheaper(count):
            # The keys of one minute are in no order, so leave this whole minute to the search.
            yield [each for each in unread if each.modified > minute_end]
            yield lister.objects
            return
        unread.append(CandidateBatch(key.batch_id, minute_end))
        if len(unread) == PAGE:
            yield unread
            unread = []
    yield unread


def _looks_copied(batch: Batch, candidate: CandidateBatch) -> bool:
    """Return whether a batch was written long after its last change, as in a copied store."""
    if candidate.needs_object:
        return False  # its time is that of a record or an old entry, and not of its own write
    if any(task.status is TaskStatus.RUNNING for task in batch.tasks):
        return False  # its worker writes the batch to park the entry
    times = [task.updated_at for task in batch.tasks] + [mark.at for mark in batch.marks]
    return candidate.modified - max([EPOCH, *times]) > MODIFIED_TIME_TOLERANCE


def read_batch(ledger: Ledger, batch_id: str, entry: Entry | None = None) -> Batch | None:
    """Read a batch. Return None if there is none, or if it can't be read, which is logged.

    Passing the batch's first entry saves a LIST.
    """
    try:
        found = ledger.read_entry(entry, EPOCH, tidy=False) if entry and entry.is_first else None
        return found.batch if isinstance(found, Loaded) else ledger.batch(batch_id)
    except SINGLE_BATCH_ERRORS as error:
        ledger.log_skipped(batch_id, error)
        return None


def _tasks_under(key: EndedKey, tasks: Iterable[Task]) -> list[Task]:
    with_status = (task for task in tasks if task.status is key.status)
    return [task for task in with_status if minute_of(ended_at(task)) == key.minute]


class EndedIndex:
    """Finds failed, cancelled and expired tasks by their `ended` keys, caching batches."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._read = lru_cache(CACHED_BATCHES)(self._read_uncached)

    def tasks(
        self, status: TaskStatus, since: int, until: int | None, ahead: ReadAhead
    ) -> Iterator[Task]:
        """Iterate over the tasks that ended in a status between two minutes, newest first."""
        unread: list[tuple[EndedKey, datetime]] = []

        def read() -> list[Task]:
            found = ahead.read(
                lambda listed: self.tasks_of(*listed), unread, lambda listed: listed[0].batch_id
            )
            unread.clear()
            return sorted(chain.from_iterable(found), key=ended_at, reverse=True)

        by_minute = groupby(self.walk(status, since, until), key=lambda listed: listed[0].minute)
        for _, found in by_minute:
            # A key's write time is when the first of its tasks finished, so it gives only a rough
            # order. Read several batches, and sort their tasks together.
            entries = iter(sorted(found, key=itemgetter(1), reverse=True))
            while some := list(islice(entries, MAX_SORTED_BATCHES)):
                unread += some
                if len(unread) >= ahead.size:
                    yield from read()
        yield from read()

    def tasks_of_each(self, listed: Iterable[tuple[EndedKey, datetime]]) -> Iterator[Task]:
        """Iterate over the tasks that some keys refer to, reading their batches in parallel."""
        if bulk_reads := abilities_of(self._ledger.store).bulk_reads:
            return self._tasks_in_bulk(bulk_reads, iter(listed))
        # The keys of one batch take turns, so that all but the first find it in the cache.
        found = read_each(
            self._ledger.store,
            lambda each: self.tasks_of(*each),
            listed,
            key=lambda each: each[0].batch_id,
        )
        return chain.from_iterable(found)

    def _tasks_in_bulk(
        self, bulk_reads: BulkReads, listed: Iterator[tuple[EndedKey, datetime]]
    ) -> Iterator[Task]:
        while page := list(islice(listed, MAX_BULK_ROUND)):
            candidates = [CandidateBatch(key.batch_id, at, needs_object=True) for key, at in page]
            batches = read_batches(self._ledger, bulk_reads, candidates)
            for (key, modified), (batch, _) in zip(page, batches, strict=True):
                found = _tasks_under(key, batch.tasks if batch else ())
                yield from found or self.tasks_of(key, modified)  # which deletes a stale key

    def walk(
        self, status: TaskStatus, since: int, until: int | None = None
    ) -> Iterator[tuple[EndedKey, datetime]]:
        """Yield a status's keys, newest minute first, each with the time when it was written."""
        after = "" if until is None else EndedKey(status, until, "").key
        for listed in walk(self._ledger.store, keys.ended_prefix(status), after=after):
            key = keys.parse_ended(listed.key)
            if key is None:
                continue
            if key.minute < since:
                return
            yield key, listed.modified

    def tasks_of(self, key: EndedKey, modified: datetime) -> list[Task]:
        """Return the tasks that a key in the index of ended tasks refers to.

        If there are none and the key is old, delete the key.
        """
        try:
            tasks, read_at = self._read(key.batch_id)
        except SINGLE_BATCH_ERRORS as error:
            self._ledger.log_skipped(key.batch_id, error)
            return []
        found = _tasks_under(key, tasks)
        if not found and read_at - modified > ABANDONED_ENTRY_AGE:
            try:
                self._ledger.store.delete([key.key])
            except StoreAccessDenied as error:  # without the right to delete it is left to others
                logger.debug("Could not delete the stale key %s: %s", key.key, error)
        return found

    def _read_uncached(self, batch_id: str) -> tuple[tuple[Task, ...], datetime]:
        """Return a batch's tasks, and the time at which the read began.

        A task that ended after that time may still look unfinished.
        """
        begun = self._ledger.now()
        loaded = self._ledger.load(batch_id)
        return loaded.batch.tasks if loaded else (), begun
