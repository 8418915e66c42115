"""The rules for groups on PostgreSQL.

A round trip makes small groups costly, so a group may mix kinds. But peers on other machines can't
run the tasks in a group, and a kill delays them all, so a group is sized for the free threads.
"""

from __future__ import annotations

from attrs import define

from buquet.worker.messages import Candidate
from buquet.worker.scheduler.choosing.groups import Groups
from buquet.worker.scheduler.load import Load
from buquet.worker.scheduler.remote.claim_bounds import ClaimBounds
from buquet.worker.scheduler.roster import Roster


@define(eq=False)
class RemoteGroups(Groups):
    """Forms groups of one-task batches, within the claim bounds."""

    _load: Load
    _roster: Roster
    _bounds: ClaimBounds

    def admits(self, batch: Candidate) -> bool:
        """Return whether a batch can be part of a group."""
        # Prefetched tasks go before a more urgent task, but a lone thread keeps the exact order.
        is_lone_thread = self._load.threads == 1 and not self._roster.peers
        is_only_read = batch.kind in self._rules.at_most_once_kinds
        return (is_only_read or not is_lone_thread) and super().admits(batch)

    def _fits(self, batch: Candidate, first_batch: Candidate, size: int, /) -> bool:
        # Races for a peer's share would delay the tasks of this worker's own share.
        if self._roster.may_be_taken(batch) != self._roster.may_be_taken(first_batch):
            return False
        is_small = size < self.max_size(batch.kind)
        return is_small and self._bounds.has_room_to_read(batch) and self.admits(batch)

    def max_size(self, kind: str) -> float:
        """Return how many tasks of a kind the free threads may claim together."""
        # Busy threads may stay busy for long, while a peer could run the tasks.
        free_share = (max(self._load.free_threads, 0) + 1) / self._load.threads
        return free_share * self._estimates.prefetch_count(kind)
