"""Decides which batches to read for a task list, and in which order, on a store without SQL.

Batch keys are not sorted by time. So in a large queue, a list starts with the recent batches that
are cheap to find, and walks all keys only if the caller reads past them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta
from itertools import chain, islice
from operator import attrgetter

from attrs import define, field, frozen

from buquet.client.query.read_ahead import reading_threads
from buquet.client.query.selection import Selection
from buquet.clock import EPOCH
from buquet.core import keys
from buquet.core.backlog import likely_awaits_retry
from buquet.core.index import PARK_AHEAD_BY
from buquet.core.keys import Entry
from buquet.core.model import TaskStatus
from buquet.core.records import WorkerRecord
from buquet.ledger.worker_records import WorkerRecords
from buquet.store import PAGE, Listed, Store, walk

MODIFIED_TIME_TOLERANCE = timedelta(minutes=1)
"""How far a stored object's modification time may differ from the timestamps of its tasks, which
were taken before the write."""

SMALL_QUEUE_BATCHES = 20_000
"""Up to about this many batches, a task list starts by listing all batch keys. In a larger queue,
it starts with the recent batches that workers report in their heartbeats."""

MAX_BATCHES_READ_UNFILTERED = 20
"""If at most this many batches may match, all are read. With more, another listing first rules some
of them out."""

RECENT_TASKS_TO_LIST = 120
"""How many of the newest tasks a list looks for before it scans everything: two pages' worth. A
worker's heartbeat reports at most that many recent batches."""


@frozen
class CandidateBatch:
    """A batch that may have matching tasks, and the last known time at which it changed."""

    batch_id: str
    modified: datetime
    entry: Entry | None = None
    """The entry that led to the batch, if any."""


def candidates_of(listed: Iterable[Listed], wanted: Selection) -> Iterator[CandidateBatch]:
    """Yield a `CandidateBatch` for each listed entry or batch key that may match `wanted`."""
    earliest = wanted.since - MODIFIED_TIME_TOLERANCE if wanted.since else EPOCH
    for found in listed:
        if entry := keys.parse_entry(found.key):
            if wanted.may_match(entry):
                yield CandidateBatch(entry.batch_id, found.modified, entry)
        elif found.modified >= earliest:
            batch_id = keys.batch_id_of(found.key)
            if batch_id:
                yield CandidateBatch(batch_id, found.modified)


@define
class ListedCandidates:
    """Lists keys to find the batches that may have matching tasks, last changed first.

    It yields them in groups. Each group costs requests, so a caller that reads ahead should not
    look beyond the current one. A batch may occur more than once.
    """

    _store: Store
    _wanted: Selection
    _workers: WorkerRecords
    _pages_left: Callable[[], float]
    """Returns how many more pages of keys may be listed."""
    is_partial: bool = field(default=False, init=False)
    """Whether a listing was cut short, so that batches may be missing."""
    is_from_heartbeats: bool = field(default=False, init=False)
    """Whether the first batches were found through workers' last heartbeats."""

    def __iter__(self) -> Iterator[Iterable[CandidateBatch]]:
        wanted = self._wanted
        if wanted.retrying or (wanted.due_after and set(wanted.statuses) == {TaskStatus.PENDING}):
            yield self._batches_not_yet_due()
        yield from self._claimed_batches() if wanted.has_only_started_tasks else self._all_batches()

    def _batches_not_yet_due(self) -> Iterator[CandidateBatch]:
        """Yield the batches whose entry is not due yet, newest first.

        These hold most scheduled and retrying tasks. The others share a batch with due tasks.
        """
        now = self._store.now()
        listed = self._walk(keys.READY, after=keys.ready_minute_prefix(keys.minute_of(now)))
        for candidate in _newest_first(listed):
            if (
                candidate.entry is not None
                and candidate.entry.due > now.timestamp()
                and self._wanted.retrying in (None, likely_awaits_retry(candidate.entry))
            ):
                yield candidate

    def _all_batches(self) -> Iterator[Iterable[CandidateBatch]]:
        are_final = [each.is_final for each in self._wanted.statuses]
        # Entries first: a batch that finishes in between has an object by then.
        entries, entries_since = ([], EPOCH) if all(are_final) else self._recent_entries()
        objects, objects_since = self._recent_batches() if any(are_final) else ([], EPOCH)
        since = max(entries_since, objects_since)
        yield _newest_first(each for each in entries + objects if each.modified >= since)
        if entries_since > EPOCH:
            entries += self._walk(keys.READY)
        if since > EPOCH:
            if any(are_final):
                objects += self._walk(keys.BATCHES)
            yield _newest_first(entries + objects)

    def _recent_entries(self) -> tuple[list[CandidateBatch], datetime]:
        """Return the newest entries, and a time after which no other entry was written.

        Entries are sorted by due minute, which is never in the past when they are written. So the
        newest are in the last minutes. Keys can only be listed forwards, so a binary search finds
        the minute at which to start.
        """
        first = self._store.list(keys.READY)
        if len(first) < PAGE:
            return list(candidates_of(first, self._wanted)), EPOCH
        low = keys.shard_of(first[0].key) // 16
        high = keys.minute_of(self._store.now()) + 1
        later = keys.ready_minute_prefix(high)
        while high - low > 1:
            middle = (low + high) // 2
            page = self._store.list(
                keys.READY, after=keys.ready_minute_prefix(middle), limit=RECENT_TASKS_TO_LIST
            )
            has_enough = len(page) == RECENT_TASKS_TO_LIST and page[-1].key < later
            if has_enough:
                low = middle
            else:
                high = middle
        start = keys.ready_minute_prefix(low)
        if start < first[0].key:
            return self._walk(keys.READY, first), EPOCH
        return self._walk(keys.READY, after=start), keys.time_of_epoch_minute(low)

    def _recent_batches(self) -> tuple[list[CandidateBatch], datetime]:
        """Return the most recently written batches, and how far back that list goes.

        In a large queue they come from workers' heartbeats. Otherwise all batches are listed.
        """
        first = self._store.list(keys.BATCHES)
        # Ids start with random digits, so the first page is a sample, and tells the total.
        last_of_few = f"{keys.BATCHES}{0x10000 * PAGE // SMALL_QUEUE_BATCHES:04x}"
        are_many = len(first) == PAGE and first[-1].key < last_of_few
        if are_many and TaskStatus.COMPLETED in self._wanted.statuses:
            threads = reading_threads(self._store)
            records = (*self._workers.all(threads=threads), *self._workers.stopped())
            reported = _newest_first(chain.from_iterable(map(self._from_heartbeat, records)))
            # What an idle worker did long ago is not recent if others, now gone, have worked since.
            floor = sorted(each.modified for each in first)[-MAX_BATCHES_READ_UNFILTERED]
            recent = [each for each in reported[:RECENT_TASKS_TO_LIST] if each.modified >= floor]
            if recent:
                self.is_from_heartbeats = True
                return recent, recent[-1].modified
        return self._walk(keys.BATCHES, first), EPOCH

    def _from_heartbeat(self, record: WorkerRecord) -> Iterator[CandidateBatch]:
        latest = self._store.now().timestamp() + MODIFIED_TIME_TOLERANCE.total_seconds()
        listed = (
            Listed(keys.batch_key(batch_id), EPOCH + timedelta(seconds=at))
            for batch_id, at in record.recent.items()
            if isinstance(at, int | float) and 0 < at <= latest
        )
        return candidates_of(listed, self._wanted)

    def _claimed_batches(self) -> Iterator[Iterable[CandidateBatch]]:
        """Find unfinished batches that a worker has written: they have an entry and an object."""
        first = self._store.list(keys.READY)
        front = list(candidates_of(first, self._wanted))
        if len(first) < PAGE and len(front) <= MAX_BATCHES_READ_UNFILTERED:
            yield _newest_first(front)
            return
        first_objects = self._store.list(keys.BATCHES)
        if len(first_objects) <= MAX_BATCHES_READ_UNFILTERED:
            yield _newest_first(candidates_of(first_objects, self._wanted))
            return
        if PAGE in (len(first), len(first_objects)) and not self._wanted.retrying:
            yield self._likely_running(front)
        # The entry of a running task is due, or parked.
        latest = (
            math.inf
            if self._wanted.retrying
            else (self._store.now() + 2 * PARK_AHEAD_BY).timestamp()
        )
        entries = (each.entry for each in self._walk(keys.READY, first))
        unfinished = {entry.batch_id for entry in entries if entry and entry.due <= latest}
        objects = self._walk(keys.BATCHES, first_objects)
        yield _newest_first(each for each in objects if each.batch_id in unfinished)

    def _likely_running(self, front: list[CandidateBatch]) -> Iterator[CandidateBatch]:
        """Yield the batches that probably have running tasks.

        Their `modified` is the epoch, so that a list shows their tasks at once, without waiting to
        sort them.
        """
        for record in self._workers.all():
            for task_id in record.running:
                yield CandidateBatch(keys.batch_id_of_task(task_id), EPOCH)
        # Since their heartbeats, workers have claimed from the front of the queue.
        likely = sorted(front, key=attrgetter("entry.position"))[: MAX_BATCHES_READ_UNFILTERED // 2]
        yield from (CandidateBatch(each.batch_id, EPOCH, each.entry) for each in likely)

    def _walk(
        self, prefix: str, first: list[Listed] | None = None, *, after: str = ""
    ) -> list[CandidateBatch]:
        """List the keys under `prefix` as candidates, until the budget of requests runs out.

        `first` is the first page of keys, if the caller has already listed it.
        """
        listed = list(first or ())
        if first is None or len(first) == PAGE:
            pages = max(self._pages_left(), 1)
            most = None if math.isinf(pages) else int(pages) * PAGE
            rest = walk(self._store, prefix, after=first[-1].key if first else after)
            listed += islice(rest, most)
            self.is_partial |= len(listed) - len(first or ()) == most
        return list(candidates_of(listed, self._wanted))


def _newest_first(found: Iterable[CandidateBatch]) -> list[CandidateBatch]:
    return sorted(found, key=attrgetter("modified"), reverse=True)
