"""Who else serves this worker's types, and so its turn to poll and its share of a backlog.

The roster is only a hint. Conditional writes decide who gets a task, so a wrong roster costs
requests, never a task.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from attrs import field, frozen

from buquet.core.keys import Entry
from buquet.core.records import WorkerRecord

TURN = 0.5
"""Seconds between two polls of the whole fleet, while there is work."""


@frozen(order=True)
class Seat:
    """A worker's place among those that serve a type."""

    size: int = 1
    rank: int = 0

    def owns(self, batch_id: str) -> bool:
        """Return whether a batch is in this worker's share."""
        # Not by the first digits: those order the batches that are due at the same time.
        return self.size == 1 or int(batch_id[4:8], 16) % self.size == self.rank

    def gap(self, poll_max: float) -> float:
        """Return about how many seconds lie between the turns of two workers."""
        return min(TURN, poll_max / self.size)

    def next_turn(self, polled_at: float, pause: float, poll_max: float, *, extra: bool) -> float:
        """Return the last turn within a pause, or else the first one after it.

        Each worker has one turn a round. An idle one takes one turn per `poll_max`, chosen so that
        the polls of an idle fleet are evenly spaced too. An `extra` turn is half a round later,
        between those of two others.
        """
        if self.size == 1:
            return polled_at + min(max(pause, TURN / (1 + extra)), poll_max)
        rounds = max(round(poll_max / (self.size * TURN)), 1)
        length, part = poll_max / rounds, self.rank / self.size
        idle = _tick_after(polled_at, poll_max, (part + round(part * (rounds - 1))) * length)
        busy = _tick_after(polled_at + max(pause - length, 0), length, part * length)
        if extra:
            halfway = part + (self.size // 2 + 0.5) / self.size
            busy = min(busy, _tick_after(polled_at, length, halfway * length))
        return min(idle, busy)


def _tick_after(moment: float, period: float, phase: float) -> float:
    return ((moment + 0.001 - phase) // period + 1) * period + phase


@frozen
class Roster:
    """The live workers that have a type in common with this one."""

    peers: frozenset[str] = frozenset()
    seats: Mapping[str, Seat] = field(factory=dict)

    @classmethod
    def of(cls, worker_id: str, types: Collection[str], live: Collection[WorkerRecord]) -> Roster:
        """Work out a worker's roster from the records of live workers."""
        peers = [each for each in live if each.id != worker_id and {*types} & {*each.task_types}]
        seats = {}
        for name in types:
            ids = [each.id for each in peers if name in each.task_types and each.takes_turns]
            seats[name] = Seat(len(ids) + 1, sum(each < worker_id for each in ids))
        return cls(frozenset(each.id for each in peers), seats)

    def owns(self, entry: Entry) -> bool:
        """Return whether an entry is in this worker's share."""
        return self.seat(entry.task_type).owns(entry.batch_id)

    def seat(self, task_type: str) -> Seat:
        """Return the seat for a type; for any other string, the one with the fewest peers."""
        return self.seats.get(task_type) or min(self.seats.values(), default=Seat())
