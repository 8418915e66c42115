"""Which batch is next: by priority, then tasks at risk by deadline, then the oldest."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from heapq import heappop, heappush
from itertools import count
from zlib import crc32

from buquet.worker.jobs import Candidate
from buquet.worker.plan.roster import Roster

MARGIN = 10.0
"""A task is at risk if its deadline is nearer than this many seconds plus twice its wait."""

JUMPS = 3
"""How many tasks at risk may start for each older task of their priority."""

OVERTAKEN, OWN, OTHERS, CONTENDED = range(4)
"""Beside peers, what comes before age: batches that were left behind, this worker's share,
the shares of others, and last the batches that a peer is working through."""

Cost = Callable[[Candidate], tuple[float, float]]
"""For how many seconds a task keeps a worker's whole pool busy, and the limit of its type."""

_Place = tuple[float, float, float, int, Candidate]

Gate = tuple[str, str]
"""A kind of task, and the key of a shared limit or nothing."""

IsOpen = Callable[[str, str], object]
"""Tells whether a task behind a gate may start."""

_Heaps = defaultdict[Gate, list[_Place]]


class Line:
    """The candidates that are due, in order. One that is no longer `in_line` is skipped."""

    def __init__(self, salt: int) -> None:
        self.roster = Roster()
        self.shut_until: Callable[[str], float] = lambda _: 0.0
        """Tells until when a shared limit is certain to stay full, if that is a while; else 0."""
        self._shelved: list[
            tuple[float, int, Candidate]
        ] = []  # a heap, of those behind such limits
        self._shut: set[Gate] = set()
        self._salt = salt
        self._numbers = count()
        self._by_age: _Heaps = defaultdict(list)
        self._at_risk: _Heaps = defaultdict(list)
        self._late: list[_Place] = []
        self._risky_until: dict[int, float] = {}  # the latest deadline at risk, by priority
        self._jumps = 0
        # How far this worker had come in its share, by priority: now, one listing ago, and two.
        self._reached: list[dict[int, float]] = [{}, {}, {}]

    def arrange(
        self, due: Iterable[Candidate], hidden: Mapping[Candidate, int], cost: Cost, now: float
    ) -> None:
        """Line up all candidates anew. Behind some, `hidden` tasks wait that are not in memory."""
        for each in (self._by_age, self._at_risk, self._late, self._risky_until):
            each.clear()
        self._shelved, self._shut = [], set()
        ordered = sorted(due, key=lambda each: (-each.entry.priority, each.due))
        if any(each.deadline < math.inf for each in ordered):
            self._assess([each for each in ordered if not each.is_void], hidden, cost, now)
        for candidate in ordered:
            self.join(candidate, now)

    def _assess(
        self, ordered: list[Candidate], hidden: Mapping[Candidate, int], cost: Cost, now: float
    ) -> None:
        """Find the latest deadline at risk. Earlier ones count too, or it would push them back."""
        for_pool = 0.0
        for_limit: defaultdict[str, float] = defaultdict(float)
        for each in ordered:
            task_type, priority = each.entry.task_type, each.entry.priority
            tasks = (each.count + hidden.get(each, 0)) / self.roster.seat(task_type).size
            pool, limit = cost(each)
            for_pool += tasks * pool
            for_limit[each.limit or each.kind] += tasks * limit
            if each.deadline < now + MARGIN + 2 * max(for_pool, for_limit[each.limit or each.kind]):
                self._risky_until[priority] = max(self._risky_until.get(priority, 0), each.deadline)

    def join(self, candidate: Candidate, now: float) -> None:
        """Put a candidate in its place."""
        candidate.in_line = True
        entry, tier, number = candidate.entry, self._tier(candidate, now), next(self._numbers)
        age, deadline = candidate.due, candidate.deadline
        if tier != OWN:
            # Several workers go for these, so each has an order of its own within a minute.
            chance = crc32(f"{entry.batch_id}{self._salt}".encode()) * (self._salt | 1) % 997 / 997
            age = age // 60 + chance
            deadline += chance * MARGIN + (0 if tier == OVERTAKEN else deadline - now + MARGIN)
        place = (-entry.priority, tier, age, number, candidate)
        if candidate.deadline <= now:
            heappush(self._late, place)
        if candidate.is_void:
            return
        heappush(self._by_age[candidate.kind, ""], place)
        if candidate.deadline <= max(self._risky_until.get(entry.priority, 0), now + MARGIN):
            heappush(
                self._at_risk[candidate.kind, ""], (place[0], deadline, age, number, candidate)
            )

    def _tier(self, candidate: Candidate, now: float) -> int:
        entry = candidate.entry
        if candidate.contended_until > now:
            return CONTENDED
        seat = self.roster.seat(entry.task_type)
        if candidate.is_own or seat.size == 1:
            return OWN
        if candidate.due < self._reached[-1].get(entry.priority, 0):
            return OVERTAKEN
        return OWN if seat.owns(entry.batch_id) else OTHERS

    def first(self, is_open: IsOpen) -> Candidate | None:
        """Return the next candidate of the types that may start; without one, one to expire."""
        oldest, urgent = self._first(self._by_age, is_open), self._first(self._at_risk, is_open)
        may_jump = oldest and urgent and urgent[0] == oldest[0] and self._jumps < JUMPS
        place = (urgent if may_jump else oldest) or _head(self._late)
        return place[-1] if place else None

    def _first(self, heaps: _Heaps, is_open: IsOpen) -> _Place | None:
        heads = []
        for (kind, limit), heap in tuple(heaps.items()):
            if (head := _head(heap)) and is_open(kind, limit):
                # Only a full limit gets a heap of its own: there may be one for each customer.
                while head and (own := head[-1].limit) != limit and not is_open(kind, own):
                    heappush(heaps[kind, own], heappop(heap))
                    head = _head(heap)
                heads += [head] if head else []
            elif not head:
                del heaps[kind, limit]
            elif limit and (until := self.shut_until(limit)):
                self._shut.add((kind, limit))
                for *_, number, candidate in heaps.pop((kind, limit)):
                    heappush(self._shelved, (until, number, candidate))
        return min(heads, default=None)

    def wake(self, now: float) -> None:
        """Line up the candidates again whose limit may have room by now."""
        while self._shelved and self._shelved[0][0] <= now:
            candidate = heappop(self._shelved)[-1]
            self._shut.discard((candidate.kind, candidate.limit))
            if candidate.in_line:
                self.join(candidate, now)

    def advance(self, candidate: Candidate, tasks: int, is_open: IsOpen) -> None:
        """Note that tasks of the first candidate are about to start."""
        oldest = self._first(self._by_age, is_open)
        if oldest and oldest[-1] is not candidate:
            self._jumps += tasks
        elif oldest:
            self._jumps = max(self._jumps - JUMPS * tasks, 0)
            if oldest[1] == OWN:
                self._reached[0][candidate.entry.priority] = candidate.due

    def gates(self) -> list[Gate]:
        """Return the gates at which candidates wait. A limit has one once it was found full."""
        return [*self._shut, *(gate for gate, heap in self._by_age.items() if _head(heap))]

    def note_listing(self) -> None:
        """Note that the front of the line was listed again: what is still there was left behind."""
        self._reached = [dict(self._reached[0]), *self._reached[:-1]]


def _head(heap: list[_Place]) -> _Place | None:
    while heap and not heap[0][-1].in_line:
        heappop(heap)
    return heap[0] if heap else None
