"""Decides whether a free thread reads the next batch.

A read takes a round trip. If it did not count as work on its way, each idle thread would read a
batch of its own, although the first batch has tasks for them all.
"""

from __future__ import annotations

from attrs import define

from buquet.worker.messages import Candidate
from buquet.worker.scheduler.backlog.table import Table
from buquet.worker.scheduler.choosing.groups import Groups
from buquet.worker.scheduler.choosing.order import Order
from buquet.worker.scheduler.choosing.reads import Reads
from buquet.worker.scheduler.estimates import Estimates
from buquet.worker.scheduler.load import Load
from buquet.worker.scheduler.remote.claim_bounds import ClaimBounds
from buquet.worker.scheduler.remote.risky_reads import RiskyReads
from buquet.worker.scheduler.roster import Roster


@define(eq=False)
class Demand:
    """Compares the tasks that the threads can take with those that are on their way."""

    _load: Load
    _order: Order
    _reads: Reads
    _groups: Groups
    _table: Table
    _roster: Roster
    _estimates: Estimates
    _risky_reads: RiskyReads
    _claim_bounds: ClaimBounds | None
    _is_remote: bool

    def next_copy(self) -> Candidate | None:
        """Return the next batch if it was read ahead, for a thread that has a result to write."""
        batch = self._order.first()
        if not (batch and batch.is_read_ahead and batch.loaded):
            return None
        if self._claim_bounds and not self._claim_bounds.has_room_to_read(batch):
            return None
        # That thread doesn't count as idle yet.
        return batch if self._load.free_threads >= self._reads.expected_tasks else None

    def next_batch(self) -> Candidate | None:
        """Return the next batch for a free thread to read; None if no more tasks are needed."""
        batch = self._order.first()
        if batch is None:
            return None
        # Wait for room instead of skipping the batch, or less urgent tasks would take the threads.
        if self._claim_bounds and not self._claim_bounds.has_room_to_read(batch):
            return None
        needs_free_thread = batch.limit or not self._order.allows_prefetch(batch)
        if needs_free_thread and self._load.has_tasks_to_start:
            return None
        if self._risky_reads.must_wait(batch, is_late=self._table.is_late(batch.entry.key)):
            return None
        has_many_reads = len(self._load.batches_being_read) >= max(self._load.threads // 2, 2)
        if has_many_reads and self._roster.may_be_taken(batch):
            # The reads in progress may return claim hints that make this read unnecessary.
            return None
        # On a local store, parallel reads gain nothing, because they only wait for the GIL.
        # A group does its own prefetching.
        prefetches = self._is_remote and not (needs_free_thread or self._groups.admits(batch))
        prefetch_count = self._estimates.prefetch_count(batch.kind) if prefetches else 0
        needs_more_tasks = self._load.free_threads + prefetch_count > self._reads.expected_tasks
        return batch if needs_more_tasks else None
