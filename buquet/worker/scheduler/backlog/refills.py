"""Decides when a lane is listed again, and which part of the index that listing covers.

Only the front of a long lane is in memory. If a refill began only once that front was used up, the
threads would be idle during the listing, or would start less urgent tasks.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Mapping

from attrs import define

from buquet.core.keys import EntrySortKey, position_after, position_before
from buquet.worker.messages import Candidate
from buquet.worker.scheduler.backlog.lanes import ALL_TENANTS, WAITING, Lane, LaneKey
from buquet.worker.scheduler.roster import Roster

LISTING_COST_IN_READS = 16
"""About how many reads cost as much as one listing."""

MAX_PEERS_BATCHES_WITHOUT_REFILL = 4 * LISTING_COST_IN_READS
"""If peers own more of a lane, it is listed again before this worker's share runs out, even if it
is not cut. Otherwise the worker would go on to read many batches that its peers have run."""


@define(eq=False)
class Refills:
    """The refills of a table's lanes."""

    _lanes: Mapping[LaneKey, Lane]
    _roster: Roster

    def plan(self, lane_key: LaneKey, candidates: list[Candidate]) -> None:
        """Set after how many reads a lane is listed again, given its due candidates in order."""
        lane = self._lanes[lane_key]
        own_count = self._count_own(candidates)
        lane.first_position = candidates[0].entry.position if candidates else None
        lane.last_position = candidates[-1].entry.position if candidates else None
        peers_own_many = len(candidates) - own_count > MAX_PEERS_BATCHES_WITHOUT_REFILL
        if lane_key is not WAITING and (lane.is_partial or peers_own_many):
            reads = _reads_until_refill(len(candidates), own_count)
            lane.reads_until_refill = min(lane.reads_until_refill, reads)
            if lane.rows_per_tenant >= LISTING_COST_IN_READS:
                self._plan_by_tenant(lane, candidates)
        else:
            lane.reads_until_refill = math.inf

    def _plan_by_tenant(self, lane: Lane, candidates: list[Candidate]) -> None:
        """Plan to list the lane again when any tenant has few of its batches left in memory.

        Don't use this if each tenant has only a few rows, or every task would cause a listing.
        """
        candidates_by_tenant: defaultdict[str, list[Candidate]] = defaultdict(list)
        for candidate in candidates:
            candidates_by_tenant[candidate.tenant].append(candidate)
        reads_by_tenant = lane.reads_by_tenant_until_refill
        for tenant in lane.cuts.keys() - {ALL_TENANTS}:
            batches = candidates_by_tenant[tenant]
            reads = _reads_until_refill(len(batches), self._count_own(batches))
            reads_by_tenant[tenant] = min(reads_by_tenant.get(tenant, reads), reads)
            if not reads:
                lane.reads_until_refill = 0

    def _count_own(self, candidates: list[Candidate]) -> int:
        """Return how many of the candidates are in this worker's share."""
        if not self._roster.peers:
            return len(candidates)
        return sum(self._roster.owns(candidate.entry) for candidate in candidates)

    def hasten(self, lane_key: LaneKey, queued_count: int) -> None:
        """Make sure that a truncated lane is listed again before its queued candidates run out."""
        lane = self._lanes.get(lane_key)
        if lane and lane.cuts and lane_key is not WAITING:
            lane.reads_until_refill = min(lane.reads_until_refill, queued_count)

    def begin(self, now: float) -> tuple[list[LaneKey], EntrySortKey, EntrySortKey]:
        """Mark the lanes that need to be listed again as refilling. Return them, and the range.

        The lanes of limit keys are refilled together: they may be hundreds, in the same pages.
        """
        lane_keys = [lane_key for lane_key, lane in self._lanes.items() if lane.refill_at <= now]
        if any(lane_key.limit for lane_key in lane_keys):
            lane_keys += [key for key, lane in self._lanes.items() if key.limit and lane.cuts]
        lane_keys = list(dict.fromkeys(lane_keys))
        end = position_after(now)
        since = end
        until = position_before(0.0)
        for lane_key in lane_keys:
            lane = self._lanes[lane_key]
            # Only peers can make the candidates in memory outdated. Without peers, there is no need
            # to list the front of the lane again.
            front = lane.first_position if self._roster.peers else None
            since = min(since, lane.cut or end, front or end)
            until = max(until, end if lane.cuts else lane.last_position or end)
            lane.begin_refill()
        return lane_keys, since, until

    def end(self, refilled_lanes: Collection[LaneKey], *, is_whole: bool) -> None:
        """Record that a scan has refilled some lanes or, if `is_whole`, listed all entries."""
        for lane_key, lane in self._lanes.items():
            if lane_key in refilled_lanes or (is_whole and not lane.is_partial):
                lane.reads_until_refill = math.inf
                lane.reads_by_tenant_until_refill = {}
                lane.is_refilling = False


def _reads_until_refill(candidate_count: int, own_count: int) -> int:
    # Refill before this worker's share runs out. By then, peers have claimed much of the rest.
    reads = min(max(own_count, LISTING_COST_IN_READS), candidate_count)
    return math.ceil(reads * 0.75)
