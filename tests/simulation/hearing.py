"""How soon a worker must hear of a task, given what the plan does to the doorbell.

Whether a writer rings follows from the plan, and not from what it sends: so a ring that is left
out by mistake earns no more time. Times are seconds since the start of the run.
"""

import json
import math
from typing import NamedTuple

from attrs import define, field

from buquet import Task, TaskStatus
from tests.simulation.engine import START
from tests.simulation.network import GIVES_UP_AFTER
from tests.simulation.plan import Actor, Fate, Plan
from tests.simulation.witness import Rules, Witness

QUIET_POLLS = 6
"""After how many times `poll_max` a worker lists although it relies on its peers."""

RING = 1.0
"""How long a ring may take, and how wrong its time may be."""


class _Ring(NamedTuple):
    written_at: float
    until: float
    cover: float


@define(eq=False)
class Hearing(Rules):
    """The rings of a run, and the times in which they can't be relied on."""

    _server: Witness
    _plan: Plan
    _rings: list[_Ring] = field(factory=list)
    _troubles: list[tuple[float, float]] = field(factory=list)
    """From when to when a fate may keep rings from workers."""
    _written: dict[str, tuple[float, bool]] = field(factory=dict)
    """When each task was last made pending, and whether its writer is one that rings."""
    _troubled_workers: set[str] = field(factory=set)
    """Those for whom a request for the doorbell has gone wrong."""

    @property
    def _now(self) -> float:
        return (self._server.now() - START).total_seconds()

    # --- events

    def see_task(self, old: Task | None, new: Task) -> None:
        if new.status is TaskStatus.PENDING:
            writer = self._plan.actor(self._server.caller)
            self._written[new.id] = self._now, writer.doorbell and "put" not in writer.denied

    def see_ring(self, body: bytes) -> None:
        try:
            ring = json.loads(body)
            at, cover = ring["at"] - START.timestamp(), ring["cover"]
        except ValueError, TypeError:
            at = cover = math.nan
        is_sane = abs(at - self._now) < 60
        self._rings.append(_Ring(self._now, *((at + cover, cover) if is_sane else (self._now, 0))))

    def see_doorbell_fate(self, fate: Fate) -> None:
        """A failed request is not repeated for ten times as long; a refused one for ten minutes."""
        lasts = {
            "rejected": 600.0,
            "late": 11 * GIVES_UP_AFTER + fate.seconds,
            "ahead": fate.seconds if fate.seconds < 60 else 0.0,  # its time comes
            **dict.fromkeys(("lost", "damaged", "behind"), 0.0),
        }.get(fate.kind, 11 * (fate.seconds + 0.1))
        # Its writer relies on a cover that workers don't know of, or it overwrites another's.
        cover = 2 * max((each.cover for each in self._rings), default=0) + 1
        self._troubles.append((self._now - RING, self._now + lasts + cover + RING))
        self._troubled_workers.add(fate.process)

    # --- the model

    def within(self, task: Task, worker: Actor) -> float:
        """Return how many seconds after its write an idle worker begins to list a pending task."""
        if self._plan.store == "sqlite":
            return 0.0
        written_at = self._written[task.id][0]
        if delay := self.delay(task, worker):
            return worker.poll + delay
        if _is_deaf(worker) or not self._is_rung(task) or self._last_ring_covers_now(written_at):
            return worker.poll + RING * self._is_troubled(written_at)
        return self._read_period(worker)

    def while_busy(self, task: Task, worker: Actor) -> float:
        """Return the same for a worker with a backlog; infinite if only a poll must find it."""
        if self._plan.store == "sqlite":
            return 0.2
        if _is_deaf(worker) or not self._is_rung(task):
            return math.inf
        return worker.poll * len(self._plan.workers) / self._plan.reads

    def delay(self, task: Task, worker: Actor) -> float:
        """Return by how much that may be later than `poll_max`, since a ring is missing."""
        if self._plan.store == "sqlite" or self._is_rung(task) or _is_deaf(worker):
            return 0.0
        peers = [
            each
            for each in self._plan.workers
            if each is not worker and each.poll == worker.poll and task.task_type in each.types
        ]
        if not all(map(self._keeps_watch, peers)):
            return (QUIET_POLLS - 1) * worker.poll
        return self._read_period(worker) if peers else 0.0  # a peer that is busy rings

    def _keeps_watch(self, peer: Actor) -> bool:
        """Return whether a peer lists in its turn, and can ring for what it finds."""
        can_ring = peer.doorbell and not peer.denied and peer.name not in self._troubled_workers
        return can_ring and self._now < peer.leaves

    def _is_rung(self, task: Task) -> bool:
        written_at, rings = self._written[task.id]
        return rings and not self._is_troubled(written_at)

    def _is_troubled(self, moment: float) -> bool:
        return any(since < moment < until for since, until in self._troubles)

    def _last_ring_covers_now(self, moment: float) -> bool:
        """Return whether the queue counts as busy. A first ring with the shortest cover is news."""
        return any(
            each.cover and each.written_at - RING * (each.cover > 1) < moment < each.until + RING
            for each in self._rings
        )

    def _read_period(self, worker: Actor) -> float:
        size = len(self._plan.workers)
        return worker.poll * size / (self._plan.reads + size - 1)


def _is_deaf(worker: Actor) -> bool:
    return not worker.doorbell or "get" in worker.denied
