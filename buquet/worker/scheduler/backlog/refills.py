"""Decides when a lane is listed again, and which part of the index that listing covers.

Only the front of a long lane is in memory. If a refill began only once that front was used up, the
threads would be idle during the listing, or would start less urgent tasks.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping

from attrs import define

from buquet.core.keys import EntrySortKey, position_after, position_before
from buquet.worker.messages import Candidate
from buquet.worker.scheduler.backlog.lanes import ALL_TENANTS, WAITING, Lane, LaneKey, Stock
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
        """Decide when a lane counts as low, given its due candidates in order."""
        lane = self._lanes[lane_key]
        lane.first_position = candidates[0].entry.position if candidates else None
        lane.last_position = candidates[-1].entry.position if candidates else None
        peers_count = len(candidates) - len(self._own(candidates))
        is_needed = lane.is_partial or peers_count > MAX_PEERS_BATCHES_WITHOUT_REFILL
        if lane_key is WAITING or not is_needed:  # `WAITING` is refilled by time instead
            lane.forget_stocks()
            return
        self._take_stock(lane, ALL_TENANTS, candidates)
        # If each tenant has only a few rows, their stocks would cause a listing for every task.
        if lane.rows_per_tenant >= LISTING_COST_IN_READS:
            self._plan_by_tenant(lane, candidates)

    def _plan_by_tenant(self, lane: Lane, candidates: list[Candidate]) -> None:
        """Plan to list the lane again when any tenant has few of its batches left in memory."""
        candidates_by_tenant: defaultdict[str, list[Candidate]] = defaultdict(list)
        for candidate in candidates:
            candidates_by_tenant[candidate.tenant].append(candidate)
        for tenant in lane.cuts.keys() - {ALL_TENANTS}:
            self._take_stock(lane, tenant, candidates_by_tenant[tenant])

    def _take_stock(self, lane: Lane, tenant: str, candidates: list[Candidate]) -> None:
        """Plan a refill for when only a quarter of this worker's share of the candidates is left.

        By then, peers have claimed much of the rest. A tiny share isn't worth a listing, so the
        worker then goes on into their shares.
        """
        own = self._own(candidates)
        is_share_tiny = len(own) < LISTING_COST_IN_READS / 2
        batches = candidates if is_share_tiny else own
        # The lane is low once three quarters of this many batches have left the ready queue.
        usable_count = min(max(len(own), LISTING_COST_IN_READS), len(batches))
        keys = {each.entry.key for each in batches}
        stock = Stock(keys, low_mark=len(keys) - usable_count + usable_count // 4)
        # Keep the earlier mark. Otherwise each poll would lower it, until the lane was empty.
        if earlier := lane.stocks.get(tenant):
            stock = earlier if earlier.spare <= stock.spare else stock
        lane.stocks[tenant] = stock
        lane.is_low |= stock.spare <= 0

    def _own(self, candidates: list[Candidate]) -> list[Candidate]:
        """Return the candidates that are in this worker's share."""
        if not self._roster.peers:
            return candidates
        return [each for each in candidates if self._roster.owns(each.entry)]

    def shares_changed(self) -> None:
        """Forget the stocks, since the worker will now prefer other batches than those."""
        for lane in self._lanes.values():
            lane.stocks.clear()

    def begin(self, now: float) -> tuple[list[LaneKey], EntrySortKey, EntrySortKey]:
        """Mark the lanes that need to be listed again as refilling. Return them, and the range.

        The lanes of limit keys are refilled together: they may be hundreds, in the same pages.
        """
        lane_keys = [lane_key for lane_key, lane in self._lanes.items() if lane.refill_at <= now]
        if any(lane_key.limit for lane_key in lane_keys):
            lane_keys += [key for key, lane in self._lanes.items() if key.limit and lane.cuts]
        lane_keys = list(dict.fromkeys(lane_keys))
        # Start with an empty range, and widen it to cover each lane.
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
                lane.forget_stocks()
                lane.is_refilling = False
