"""Orders the due batches: by priority, then those that may miss a deadline, then the oldest."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from heapq import heapify, heappop, heappush
from typing import NamedTuple
from zlib import crc32

from attrs import define, field

from buquet.core.keys import EntrySortKey
from buquet.worker.messages import Candidate
from buquet.worker.scheduler.roster import Roster

DEADLINE_RISK_MARGIN_SECONDS = 10.0
"""A task is at risk of missing its deadline if the time left is less than this margin plus twice
its expected wait."""

MAX_URGENT_QUEUE_JUMPS = 3
"""How many tasks that may miss their deadlines can jump the queue, for each start of the oldest
task of their priority."""

OVERTAKEN, OWN, OTHERS, CONTENDED = range(4)
"""The tiers of batches when the worker has peers, best first. Within a priority, the tier counts
before age. OVERTAKEN: an old batch in a peer's share, which that peer has left behind. OWN: this
worker's share. OTHERS: peers' shares. CONTENDED: a peer has recently claimed in the batch."""


class LaneKey(NamedTuple):
    """Identifies a lane by what its candidates have in common.

    They wait for the same things, so if the lane's first candidate may not start, none may.
    """

    priority: float
    ttl_class: int = 0
    kind: str = ""
    """The kind of the lane's tasks, if that kind has a shared or per-process limit; else empty."""
    limit: str = ""
    """The key of the tasks' shared limit, if the worker is using it or asking for it; else
    empty."""


LATE = LaneKey(-math.inf, kind="(late)")
"""The lane of the batches that are read only to expire their tasks."""

WAITING = LaneKey(-math.inf, kind="(waiting)")
"""The lane of the batches whose shared limit will have no room for a while. They stay in the table,
but not in the ready queue."""


class OccupiedSeconds(NamedTuple):
    """How long one task keeps others waiting: for the fleet's threads, and for its limit."""

    pool: float
    limit: float


class _HeapItem(NamedTuple):
    negated_priority: int
    rank: float
    """The sort key after the priority. In a heap by age, it is the candidate's tier, such as `OWN`.
    In a heap of tasks that may miss their deadlines, it is the deadline."""
    age: float
    position: EntrySortKey
    push_id: int
    candidate: Candidate


_Heaps = dict[LaneKey, list[_HeapItem]]
MayStart = Callable[[Candidate], bool]


@define(eq=False)
class ReadyQueue:
    """The due candidates, in a worker's order, with a heap for each lane."""

    _roster: Roster
    _salt: int
    _last_push_id: int = 0
    _push_ids: dict[str, int] = field(factory=dict)  # a heap item with another push_id is outdated
    _by_age: _Heaps = field(factory=dict)
    _at_risk: _Heaps = field(factory=dict)
    _latest_at_risk: dict[int, float] = field(factory=dict)  # deadlines, by priority
    _urgent_starts: int = 0
    # The due time reached in this worker's share, by priority: now, and 1 and 2 listings ago.
    _reached: list[dict[int, float]] = field(factory=lambda: [{}, {}, {}])

    def __contains__(self, key: str) -> bool:
        return key in self._push_ids

    def first(self, may_start: MayStart) -> Candidate | None:
        """Return the first candidate in order for which `may_start` is true."""
        oldest = _first_startable(self._by_age, may_start)
        if oldest is None:
            return None
        may_go_first = self._urgent_starts < MAX_URGENT_QUEUE_JUMPS
        urgent = _first_startable(self._at_risk, may_start) if may_go_first else None
        if urgent and urgent.negated_priority == oldest.negated_priority:
            return urgent.candidate
        return oldest.candidate

    def first_late(self) -> Candidate | None:
        """Return a candidate with a task to expire."""
        return self._by_age[LATE][0].candidate if LATE in self._by_age else None

    def heads(self) -> list[Candidate]:
        """Return the oldest candidate of each lane."""
        return [heap[0].candidate for lane, heap in self._by_age.items() if lane is not LATE]

    def clear(self) -> None:
        """Remove all candidates."""
        self._push_ids, self._by_age, self._at_risk = {}, {}, {}

    def remove_reorderable(self, now: float) -> None:
        """Remove the candidates whose position in the order may have changed, to be pushed again.

        A candidate stays if it has no limit, is not at risk of missing its deadline, and is in the
        tier `OWN` or `OTHERS`. That keeps most of a long backlog, which would take too long to sort
        after each scan.
        """
        heaps, push_ids, reached = self._by_age, self._push_ids, self._reached[-1]
        safe_after = max([now + DEADLINE_RISK_MARGIN_SECONDS, *self._latest_at_risk.values()])
        self.clear()
        for lane in (lane for lane in heaps if not lane.kind):
            overtaken_until = reached.get(int(lane.priority), 0)
            for place in heaps[lane]:
                each = place.candidate
                is_settled = each.deadline > safe_after and each.due >= overtaken_until
                if is_settled and place.rank in (OWN, OTHERS) and each.not_before <= now:
                    key = each.entry.key
                    if push_ids.get(key) == place.push_id:
                        self._push_ids[key] = place.push_id
                        self._by_age.setdefault(lane, []).append(place)
        for heap in self._by_age.values():
            heapify(heap)

    def assess_deadline_risk(
        self,
        backlog: Sequence[Candidate],
        occupied: Callable[[Candidate], OccupiedSeconds],
        now: float,
    ) -> None:
        """Record, for each priority, the latest deadline that a task is at risk of missing.

        All tasks of that priority with an earlier deadline count as at risk too.
        """
        self._latest_at_risk, for_pool = {}, 0.0
        if all(each.deadline == math.inf for each in backlog):
            return
        for_limit: defaultdict[str, float] = defaultdict(float)
        for each in sorted(backlog, key=lambda each: (-each.entry.priority, each.due)):
            priority, seconds, limit = each.entry.priority, occupied(each), each.limit or each.kind
            for_pool += each.tasks * seconds.pool
            for_limit[limit] += each.tasks * seconds.limit
            if each.deadline < now + DEADLINE_RISK_MARGIN_SECONDS + 2 * max(
                for_pool, for_limit[limit]
            ):
                latest = self._latest_at_risk.get(priority, 0)
                self._latest_at_risk[priority] = max(latest, each.deadline)

    def push(self, candidate: Candidate, lane: LaneKey, now: float) -> None:
        """Add a candidate to the heaps of its lane."""
        entry, tier = candidate.entry, self._ownership_tier(candidate, now)
        push_id = self._push_ids[entry.key] = self._last_push_id = self._last_push_id + 1
        age, deadline = candidate.due, candidate.deadline
        if tier != OWN:
            # Several workers go for these, so each has an order of its own within a minute.
            chance = crc32(f"{entry.batch_id}{self._salt}".encode()) * (self._salt | 1) % 997 / 997
            age = age // 60 + chance
            deferral = 0 if tier == OVERTAKEN else deadline - now + DEADLINE_RISK_MARGIN_SECONDS
            deadline += chance * DEADLINE_RISK_MARGIN_SECONDS + deferral
        place = _HeapItem(-entry.priority, tier, age, entry.position, push_id, candidate)
        if candidate.deadline <= now:
            heappush(self._by_age.setdefault(LATE, []), place)
        if lane is LATE:
            return
        heappush(self._by_age.setdefault(lane, []), place)
        risky_until = max(
            self._latest_at_risk.get(entry.priority, 0), now + DEADLINE_RISK_MARGIN_SECONDS
        )
        if candidate.deadline <= risky_until:
            heappush(self._at_risk.setdefault(lane, []), place._replace(rank=deadline))

    def _ownership_tier(self, candidate: Candidate, now: float) -> int:
        entry = candidate.entry
        if candidate.contended_until > now:
            return CONTENDED
        if candidate.is_own or self._roster.fleet_position(entry.task_type).size == 1:
            return OWN
        if candidate.due < self._reached[-1].get(entry.priority, 0):
            return OVERTAKEN
        return OWN if self._roster.owns(entry) else OTHERS

    def remove(self, key: str, lane: LaneKey) -> None:
        """Remove a candidate. Its heap items are discarded when they reach the top."""
        if self._push_ids.pop(key, None) is None:
            return
        for heaps, name in ((self._by_age, lane), (self._at_risk, lane), (self._by_age, LATE)):
            heap = heaps.get(name)
            while heap and self._push_ids.get(heap[0].candidate.entry.key) != heap[0].push_id:
                heappop(heap)
                if not heap:
                    del heaps[name]

    def note_tasks_starting(self, candidate: Candidate, tasks: int, may_start: MayStart) -> None:
        """Record that `tasks` tasks of `candidate` are about to start.

        This limits how many tasks with near deadlines may start ahead of the oldest batch.
        """
        oldest = _first_startable(self._by_age, may_start)
        if oldest and oldest.candidate is candidate:
            self._urgent_starts = max(self._urgent_starts - MAX_URGENT_QUEUE_JUMPS * tasks, 0)
            if oldest.rank == OWN:
                self._reached[0][candidate.entry.priority] = candidate.due
        elif oldest and self._urgent_starts < MAX_URGENT_QUEUE_JUMPS:
            self._urgent_starts += tasks

    def note_listing(self) -> None:
        """Record that the oldest entries have been listed again.

        A peer's batch that this worker has passed over, and that two more listings still show,
        counts as left behind by that peer.
        """
        self._reached = [dict(self._reached[0]), *self._reached[:-1]]


def _first_startable(heaps: _Heaps, may_start: MayStart) -> _HeapItem | None:
    best = None
    for lane, heap in heaps.items():
        if lane is not LATE and (best is None or heap[0] < best) and may_start(heap[0].candidate):
            best = heap[0]
    return best
