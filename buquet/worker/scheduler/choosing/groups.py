"""Chooses the batches that are claimed together, on a store that can write many in one commit.

A task that was submitted alone has a batch of its own. If it is short, a commit for each claim
would take longer than the task.
"""

from __future__ import annotations

from datetime import datetime

from attrs import define

from buquet.core.model import Batch
from buquet.worker.messages import Candidate
from buquet.worker.scheduler.choosing.order import Order
from buquet.worker.scheduler.choosing.reads import Reads
from buquet.worker.scheduler.estimates import Estimates
from buquet.worker.scheduler.limits.rules import Rules

MAX_BATCHES_PER_CLAIM = 100
"""The most one-task batches that are claimed in one call, on a store that groups its commits."""


@define(eq=False)
class Groups:
    """Forms groups of one-task batches of one kind. `RemoteGroups` has the rules for PostgreSQL."""

    _order: Order
    _reads: Reads
    _rules: Rules
    _estimates: Estimates
    _groups_commits: bool
    """Whether the store can claim many batches with one write. S3 can't, so it has no groups."""

    def admits(self, batch: Candidate) -> bool:
        """Return whether a batch can be part of a group."""
        return self._groups_commits and batch.tasks <= 1 and not self._rules.is_limited(batch.kind)

    def keeps_copy(self, batch: Batch, now: datetime) -> bool:
        """Return whether a batch that was read, but not claimed, is kept for a free thread.

        A task that runs at most once can't be prefetched. With a copy, the write of a result can
        claim it, so that it needn't have a read and a write of its own.
        """
        if not self._groups_commits or len(batch.unfinished) != 1:
            return False
        [task] = batch.unfinished
        is_at_most_once = task.max_retries == 0 or task.kind in self._rules.at_most_once_kinds
        if not is_at_most_once or task.lost_count or self._rules.is_limited(task.kind):
            return False
        return task.is_available_at(now)

    def begin(self, first_batch: Candidate) -> list[Candidate]:
        """Return more batches to claim together with one, and record that they are being read.

        A group has no more tasks than the worker may prefetch, so only short tasks form groups.
        """
        batches: list[Candidate] = []
        if not self.admits(first_batch):
            return batches
        max_size = min(self._estimates.prefetch_count(first_batch.kind), MAX_BATCHES_PER_CLAIM)
        for size in range(1, max_size):
            batch = self._order.first()
            if batch is None or batch.tasks > 1 or not self._order.allows_prefetch(batch):
                break
            if not self._fits(batch, first_batch, size):
                break
            self._reads.begin(batch, joins_group=True)
            batches.append(batch)
        return batches

    def _fits(self, batch: Candidate, first_batch: Candidate, _size: int, /) -> bool:
        """Return whether a batch may join a group of this size, which began with `first_batch`."""
        return batch.kind == first_batch.kind
