"""The candidates that a worker knows of, in bounded memory.

Candidates that keep their order among each other form a lane: those of one priority, with about the
same time to live, under the same limit. Of a long lane only the front is kept. So whatever should
run next is in memory, however long the backlog before it.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Collection
from heapq import heappop, heappush
from zlib import crc32

from attrs import define, evolve

from buquet.core.keys import Position
from buquet.worker.jobs import Candidate, LaneKey
from buquet.worker.plan.order import Cost, Line

KEPT = 5000
"""How many due candidates are kept, in all lanes together."""

CROWD = 100
"""How many due candidates of one shared limit make a lane of their own."""

WORTH_A_LISTING = 16
"""About how many reads cost as much as one listing."""

MOST_TOLD = 200
"""Of how many taken entries a claim tells other workers."""

TIDIED_WITHIN = 60.0
"""An entry that was to be deleted, and is still listed after this many seconds, is read again."""


@define
class Lane:
    """What is known of a lane, beside its candidates."""

    span: tuple[Position, Position] | None = None
    """Its first and last candidate that were due when the table was last arranged."""
    cut: Position | None = None
    """From where on its entries are not in memory."""
    tasks: int = 0
    """About how many tasks it has, those beyond the cut included."""
    reads_left: float = math.inf
    """After how many more reads its front is listed again."""


class Table:
    """The candidates, by the keys of their entries."""

    def __init__(self, line: Line, cost: Cost) -> None:
        self.line = line
        self.rows: dict[str, Candidate] = {}
        self.lanes: defaultdict[LaneKey, Lane] = defaultdict(Lane)
        self.served: frozenset[str] = frozenset()
        self.paused: frozenset[str] = frozenset()
        self.limited: Collection[str] = ()
        self._crowded: set[str] = set()
        self.awaited = -math.inf
        """The priority of a lane that is being refilled. Lower ones wait for that."""
        self._cost = cost
        self._asleep: list[tuple[float, str]] = []  # a heap
        self.dropped: OrderedDict[str, float] = OrderedDict()
        self._trim_at = KEPT

    def add(self, candidate: Candidate, now: float) -> bool:
        """Add or replace a candidate, unless it is of no use yet. `arrange` puts it in line."""
        entry = candidate.entry
        if self.dropped.get(entry.key, 0) > now or not self._classify(candidate, now):
            return False
        cut = self.lanes[candidate.lane].cut
        if not self.remove(entry.key) and cut and entry.position >= cut:
            return False
        self.rows[entry.key] = candidate
        if len(self.rows) > self._trim_at:
            self._trim(now)
        return True

    def offer(self, candidate: Candidate, now: float) -> None:
        """Add or replace a candidate, and put it in line as soon as it is due."""
        if self.add(candidate, now) and candidate.not_before < math.inf:
            heappush(self._asleep, (candidate.not_before, candidate.entry.key))
            self.wake(now)

    def take(self, candidate: Candidate) -> None:
        """Take a candidate out of line while its batch is read."""
        candidate.in_line, candidate.not_before = False, math.inf
        name, lane = candidate.lane, self.lanes[candidate.lane]
        lane.reads_left -= 1
        if lane.cut and lane.reads_left <= 0 and name and not name[2]:  # a limit would leave room
            self.awaited = name[0]

    def remove(self, key: str) -> bool:
        """Remove a candidate; return whether there was one."""
        if old := self.rows.pop(key, None):
            old.in_line = False
        return old is not None

    def drop(self, key: str, now: float) -> None:
        """Remove a candidate, and ignore its entry: that is deleted later, in bulk."""
        self.remove(key)
        self.dropped[key] = now + TIDIED_WITHIN
        if len(self.dropped) > KEPT:
            self.dropped.popitem(last=False)

    @property
    def wakes_at(self) -> float:
        """When the next candidate is due."""
        return self._asleep[0][0] if self._asleep else math.inf

    def wake(self, now: float) -> None:
        """Put the candidates in line that have become due."""
        self.line.wake(now)
        while self.wakes_at <= now:
            each = self.rows.get(heappop(self._asleep)[1])
            if each and each.not_before <= now and not each.in_line and self._classify(each, now):
                self.line.join(each, now)

    def count_waiting(self) -> int:
        """Return how many tasks are due; an estimate if they don't all fit into memory."""
        kept = (row for row in self.rows.values() if row.in_line and not self.lanes[row.lane].cut)
        tasks = sum(each.count for each in kept)
        return tasks + sum(max(lane.tasks, 1) for lane in self.lanes.values() if lane.cut)

    def arrange(self, now: float) -> None:
        """Put all due candidates in order, and work out when each lane must be listed again."""
        due, hidden = self._trim(now), {}
        for key, lane in tuple(self.lanes.items()):
            rows = due.get(key, [])
            lane.span = (rows[0].entry.position, rows[-1].entry.position) if rows else None
            own = sum(self.line.roster.owns(each.entry) for each in rows)
            # Before the worker's share runs out: peers have taken much of the rest by then.
            if lane.cut or len(rows) - own > 4 * WORTH_A_LISTING:
                reads = min(max(own, WORTH_A_LISTING), len(rows))
                lane.reads_left = min(lane.reads_left, math.ceil(reads * 0.75))
            elif rows or lane.tasks:
                lane.reads_left = math.inf
            else:
                del self.lanes[key]
            if rows and lane.cut:
                hidden[rows[-1]] = max(lane.tasks - sum(each.count for each in rows), 0)
        times = ((each.not_before, key) for key, each in self.rows.items())
        self._asleep = sorted(each for each in times if now < each[0] < math.inf)
        self.line.arrange([row for rows in due.values() for row in rows], hidden, self._cost, now)

    def _trim(self, now: float) -> dict[LaneKey, list[Candidate]]:
        """Cut off long lanes. Return the due candidates that are left."""
        due: defaultdict[LaneKey, list[Candidate]] = defaultdict(list)
        self._find_crowds()
        for key, each in tuple(self.rows.items()):
            if not self._classify(each, now):
                self.remove(key)
            elif each.not_before <= now:
                due[each.lane].append(each)
        # The lanes that run first get most of the room, and what a short lane leaves is passed on.
        top = max((name[0] for name in due if name), default=0)
        weights = {name: len(due) if name[:1] == (top,) else 1 for name in due}
        room, parts = KEPT, sum(weights.values())
        for name, rows in sorted(due.items(), key=lambda each: len(each[1]) / weights[each[0]]):
            rows.sort(key=lambda each: each.entry.position)
            lane, kept = self.lanes[name], max(room * weights[name] // parts, 1)
            while len(rows) > kept:
                entry = rows.pop().entry
                self.remove(entry.key)
                lane.cut = min(lane.cut or entry.position, entry.position)
            room, parts = room - len(rows), parts - weights[name]
        self._trim_at = len(self.rows) + KEPT
        return due

    def _find_crowds(self) -> None:
        """Give a lane of its own to each shared limit that could keep others out of memory."""
        counts = Counter(each.limit for each in self.rows.values() if each.limit)
        self._crowded &= {name[2] for name in self.lanes if name}
        self._crowded |= {key for key, count in counts.items() if count >= CROWD}
        if any(lane.cut for lane in self.lanes.values()):
            self._crowded |= {key for _, key in self.line.gates() if key}

    def _classify(self, candidate: Candidate, now: float) -> bool:
        """Give a candidate its lane. Return whether it is of any use to this worker."""
        entry = candidate.entry
        is_served, is_late = entry.task_type in self.served, candidate.deadline <= now
        if entry.labels and (entry.is_waiting or entry.function in self.paused):
            is_served = False
        if not is_served or (is_late and candidate.count == 1):
            candidate.lane = ()
            return is_late or candidate.not_before > max(now, entry.due)
        ttl = -1 if entry.expires is None else 4 * math.log2(max(entry.expires - entry.due, 4))
        limit = candidate.kind if candidate.kind in self.limited else ""
        is_crowded = candidate.limit in self._crowded
        candidate.lane = (entry.priority, int(ttl), candidate.limit if is_crowded else limit)
        return True

    # --- A listing does not show that an entry is taken. Each claim names those that its worker
    # knows of, so that one read spares the next worker all the others.

    def taken(self) -> str:
        """Return the digests of the entries in which nothing is left to claim."""
        keys = [key for key, each in self.rows.items() if each.is_taken]
        return " ".join(map(_digest, keys[-MOST_TOLD:]))

    def hear(self, taken: str, now: float, until: float) -> None:
        """Put off the candidates that another worker calls taken: each once, as it may be wrong."""
        digests = set(taken.split(" ", MOST_TOLD))
        for key, each in tuple(self.rows.items()) if taken else ():
            if each.is_unread and each.not_before <= now and _digest(key) in digests:
                self.offer(evolve(each, not_before=until, is_taken=True, is_unread=False), now)


def _digest(key: str) -> str:
    return f"{crc32(key.encode()):x}"
