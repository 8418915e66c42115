"""Decides which batches to read for a task list, and in which order, on a store without SQL.

Batch keys are not sorted by time. So a list starts with the recent batches that are cheap to find,
and walks all keys only if the caller reads past them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter

from buquet.client.query.candidates import (
    CandidateBatch,
    KeyLister,
    ListedIndex,
    candidates_of,
    newest_first,
)
from buquet.client.query.read_ahead import ReadAhead
from buquet.client.query.recent import RecentBatches, probe
from buquet.client.query.started import may_be_started
from buquet.clock import EPOCH
from buquet.core import keys
from buquet.core.backlog import likely_awaits_retry
from buquet.core.index import PARK_AHEAD_BY
from buquet.core.model import TaskStatus
from buquet.ledger.ledger import Ledger
from buquet.store import PAGE, Listed

MAX_BATCHES_READ_UNFILTERED = 20
"""If at most this many batches may match, all are read. With more, another listing first rules some
of them out."""

MAX_BATCHES_PROBED_FOR_CLAIMS = 100
"""Up to this many batches that may have been started are read, to spare a bucket a walk over all
its keys."""


class ListedCandidates:
    """Lists keys to find the batches that may have matching tasks, last changed first.

    It yields them in groups. Each group costs requests, so a caller that reads ahead should not
    look beyond the current one. A batch may occur more than once.

    Args:
        ledger: for the reads that don't count toward the budget of `lister`.
        new_read_ahead: makes the `ReadAhead` for the journal's records.
    """

    def __init__(
        self, ledger: Ledger, lister: KeyLister, new_read_ahead: Callable[[], ReadAhead]
    ) -> None:
        self._ledger = ledger
        self._lister = lister
        self._new_read_ahead = new_read_ahead
        self._store = lister.store
        self._wanted = lister.wanted

    def __iter__(self) -> Iterator[Iterable[CandidateBatch]]:
        wanted = self._wanted
        if wanted.retrying or (wanted.due_after and set(wanted.statuses) == {TaskStatus.PENDING}):
            yield self._batches_not_yet_due()
        if wanted.has_only_started_tasks:
            yield from self._claimed_batches()
        elif self._ledger.journal:
            yield from self._recent_batches_first()
        elif all(status.is_final for status in wanted.statuses):
            yield newest_first(self._lister.walk(keys.BATCHES))
        else:
            yield from self._all_batches(self._lister.index())

    def _batches_not_yet_due(self) -> Iterator[CandidateBatch]:
        """Yield the batches whose entry is not due yet, newest first.

        These hold most scheduled and retrying tasks. The others share a batch with due tasks.
        """
        now = self._store.now()
        listed = self._lister.walk(keys.READY, after=keys.ready_minute_prefix(keys.minute_of(now)))
        for candidate in newest_first(listed):
            if (
                candidate.entry is not None
                and candidate.entry.due > now.timestamp()
                and self._wanted.retrying in (None, likely_awaits_retry(candidate.entry))
            ):
                yield candidate

    def _recent_batches_first(self) -> Iterator[Iterable[CandidateBatch]]:
        index = self._lister.index()
        recent = RecentBatches(self._ledger, self._lister, index, self._new_read_ahead())
        are_final = [status.is_final for status in self._wanted.statuses]
        if not any(are_final):
            yield recent.unfinished()
            return
        yield recent.changed()
        if (rest := recent.rest()) is not None:
            yield rest
        elif all(are_final):
            yield newest_first(self._lister.walk(keys.BATCHES))
        else:
            yield from self._all_batches(index)

    def _all_batches(self, index: ListedIndex) -> Iterator[Iterable[CandidateBatch]]:
        """Walk all keys. `index` comes first: a batch that finishes in between has an object."""
        wants_final = any(status.is_final for status in self._wanted.statuses)
        objects = self._lister.walk(keys.BATCHES) if wants_final else []
        since = index.complete_since
        yield newest_first(each for each in index.recent + objects if each.modified >= since)
        if since > EPOCH:
            entries = index.recent + self._lister.walk(keys.READY)
            if wants_final:
                objects += self._lister.walk(keys.BATCHES)
            yield newest_first(entries + objects)

    def _claimed_batches(self) -> Iterator[Iterable[CandidateBatch]]:
        """Find unfinished batches that a worker has written: they have an entry and an object."""
        first = self._store.list(keys.READY)
        front = list(candidates_of(first, self._wanted))
        if self._ledger.journal and (batch_ids := self._few_started(first, front)) is not None:
            yield probe(self._ledger, batch_ids)
            return
        if len(first) < PAGE and len(front) <= MAX_BATCHES_READ_UNFILTERED:
            yield newest_first(front)
            return
        first_objects = self._store.list(keys.BATCHES)
        if len(first_objects) <= MAX_BATCHES_READ_UNFILTERED:
            yield newest_first(candidates_of(first_objects, self._wanted))
            return
        if PAGE in (len(first), len(first_objects)) and not self._wanted.retrying:
            yield self._likely_running(front)
        # The entry of a running task is due, or parked.
        latest = (
            math.inf
            if self._wanted.retrying
            else (self._store.now() + 2 * PARK_AHEAD_BY).timestamp()
        )
        entries = (each.entry for each in self._lister.walk(keys.READY, first))
        unfinished = {entry.batch_id for entry in entries if entry and entry.due <= latest}
        objects = self._lister.walk(keys.BATCHES, first_objects)
        yield newest_first(each for each in objects if each.batch_id in unfinished)

    def _few_started(
        self, first_page: list[Listed], front: list[CandidateBatch]
    ) -> set[str] | None:
        """Return the ids of all batches that may have been started; None if there are many."""
        now = self._store.now()
        parked_before = keys.ready_minute_prefix(keys.minute_of(now + 2 * PARK_AHEAD_BY) + 1)
        if len(first_page) == PAGE and first_page[-1].key < parked_before:
            return None
        batch_ids = {
            each.batch_id for each in front if each.entry and may_be_started(each.entry, now)
        }
        return batch_ids if len(batch_ids) <= MAX_BATCHES_PROBED_FOR_CLAIMS else None

    def _likely_running(self, front: list[CandidateBatch]) -> Iterator[CandidateBatch]:
        """Yield the batches that probably have running tasks.

        Their `modified` is the epoch, so that a list shows their tasks at once, without waiting to
        sort them.
        """
        for record in self._ledger.workers.all():
            for task_id in record.running:
                yield CandidateBatch(keys.batch_id_of_task(task_id), EPOCH)
        # Since their heartbeats, workers have claimed from the front of the queue.
        likely = sorted(front, key=attrgetter("entry.position"))[: MAX_BATCHES_READ_UNFILTERED // 2]
        yield from (CandidateBatch(each.batch_id, EPOCH, each.entry) for each in likely)
