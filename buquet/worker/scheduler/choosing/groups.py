"""Says which batches are claimed together, on a store that can write many in one commit.

A task that was submitted alone has a batch of its own. If it is short, a commit for each claim
would take longer than the task.

On PostgreSQL, a round trip makes small groups costly, so a group may mix kinds. But peers can't run
the tasks in a group, and a kill delays them all, so a group is sized for the free threads.
"""

from datetime import datetime

from attrs import define

from buquet.core.model import Batch
from buquet.worker.messages import Candidate
from buquet.worker.scheduler.estimates import Estimates
from buquet.worker.scheduler.in_flight import InFlight
from buquet.worker.scheduler.limits.rules import Rules
from buquet.worker.scheduler.remote.claim_bounds import ClaimBounds
from buquet.worker.scheduler.roster import Roster

MAX_BATCHES_PER_CLAIM = 100
"""The most one-task batches that are claimed in one call, on a store that groups its commits."""


@define(eq=False)
class Groups:
    """The rules for groups of one-task batches."""

    _in_flight: InFlight
    _roster: Roster
    _rules: Rules
    _estimates: Estimates
    threads: int
    _groups_commits: bool
    """Whether the store can claim many batches with one write. S3 can't, so it has no groups."""
    _bounds: ClaimBounds | None
    """Only PostgreSQL has these."""

    def admits(self, batch: Candidate) -> bool:
        """Return whether a batch can be part of a group."""
        # Prefetched tasks go before a more urgent task, but a lone thread keeps the exact order.
        is_lone_thread = self._bounds and self.threads == 1 and not self._roster.peers
        if is_lone_thread and batch.kind not in self._rules.at_most_once_kinds:
            return False
        return self._groups_commits and batch.tasks <= 1 and not self._rules.is_limited(batch.kind)

    def max_size(self, first_batch: Candidate) -> int:
        """Return the most batches in a group. Only tasks short enough to prefetch form groups."""
        if not self.admits(first_batch):
            return 1
        return min(self._estimates.prefetch_count(first_batch.kind), MAX_BATCHES_PER_CLAIM)

    def fits(self, batch: Candidate, first_batch: Candidate, size: int) -> bool:
        """Return whether a batch may join a group of this size, which began with `first_batch`."""
        if self._bounds is None:  # on SQLite, a group has only one kind
            return batch.tasks <= 1 and batch.kind == first_batch.kind
        # Races for a peer's share would delay the tasks of this worker's own share.
        if self._roster.may_be_taken(batch) != self._roster.may_be_taken(first_batch):
            return False
        is_small = size < self.size_for_free_threads(batch.kind)
        return is_small and self._bounds.has_room_to_read(batch) and self.admits(batch)

    def size_for_free_threads(self, kind: str) -> float:
        """Return how many tasks of a kind the free threads may claim together on PostgreSQL."""
        # Busy threads may stay busy for long, while a peer could run the tasks.
        free_share = (max(self._in_flight.free_threads, 0) + 1) / self.threads
        return free_share * self._estimates.prefetch_count(kind)

    def keeps_copy(self, batch: Batch, now: datetime) -> bool:
        """Return whether a batch that was read, but not claimed, is kept for a free thread.

        A task that runs at most once can't be prefetched. With a copy, the write of a result can
        claim it, so that it needn't have a read and a write of its own.
        """
        if not self._groups_commits or len(batch.unfinished) != 1:  # it can't be part of a group
            return False
        [task] = batch.unfinished
        is_at_most_once = task.max_retries == 0 or task.kind in self._rules.at_most_once_kinds
        # A task that has been through a crash, or has a limit, is claimed in the usual way.
        if not is_at_most_once or task.lost_count or self._rules.is_limited(task.kind):
            return False
        return task.is_available_at(now)
