"""What a worker does next, as pure functions of its state and the store's time in epoch seconds.

`plan` tells the poll loop what to list and flush, and when to wake. `next_read` tells a free thread
which batch to read, and `to_claim` which of its tasks to claim.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from attrs import define, field, frozen

from buquet.core.model import Task
from buquet.worker.jobs import Candidate, must_be_alone
from buquet.worker.plan.grant import BLOCK, Grant
from buquet.worker.plan.order import MARGIN
from buquet.worker.plan.scan import Kind, Scans
from buquet.worker.plan.table import Table

WATCH_EVERY = 0.025
"""Seconds between two checks of a store that tells for free whether anybody has written."""

PAYS_FOR_A_POLL = 4
"""A worker that wins this many batches in a poll takes an extra turn, if claims fit in."""

KEYS_A_SECOND = 5000
"""How many keys the polls of such a store may go through: that takes a few percent of a core."""

ROSTER_EVERY, SETTLED_AFTER = 60.0, 10.0
"""Seconds between two reads of the roster while there is work. A worker reads it more often in its
first seconds, since a deploy starts others at the same time."""

AHEAD_SECONDS, AHEAD_PER_THREAD = 0.2, 64
"""A worker prefetches what its threads finish in this time, up to a number for each. If it died,
more would be held up."""

AHEAD_IN_BATCH = 2.0
"""From a large batch it prefetches a task per thread, if tasks take at most this many seconds. So
one write carries the results and claims of all threads."""


@define(kw_only=True)
class State:
    """All that the planner goes by."""

    threads: int
    poll_min: float | None
    poll_max: float
    saves_writes: bool = False
    """Whether writes cost money, and a poll loop lets results wait for each other."""
    table: Table
    scans: Scans
    durations: Mapping[str, float]
    """How many seconds the tasks of each type have taken lately."""
    free: int = 0
    """Threads that wait for a task, less the tasks that are claimed for them, or being claimed."""
    promised: int = 0
    """Tasks for other threads, in the batches that are being read."""
    has_claims_waiting: bool = False
    room: dict[str, float] = field(factory=dict)
    """How many more tasks of each type its limit allows. A type that may not start is missing."""
    grants: dict[str, Grant] = field(factory=dict)
    """What it holds of shared limits, by their keys."""
    reading: dict[str, Candidate] = field(factory=dict)
    """The batches that threads are reading, by the keys of their entries."""
    now: float = 0.0
    """When all this was last brought up to date."""
    opens_at: float = math.inf
    """When a rate or a backoff allows more."""
    won: tuple[float, str, int] = (0.0, "", 0)
    """When a poll last found batches that this worker went on to claim, their type and number."""
    claim_takes: float = 0.0
    """How many seconds it has lately taken to read and claim a new batch."""
    started_at: float
    reads: int = 0
    """How many batches it has taken from the line."""
    roster_read: tuple[float, int] = (0.0, 0)
    """When it last read the roster, and `reads` at that time."""
    has_met_stranger: bool = False
    """Whether it has since seen a claim of a worker that is not on the roster."""
    flush_at: float = math.inf
    has_changed: bool | None = None
    """Whether anybody has written since the last poll; None if the store does not tell."""

    def room_for(self, kind: str) -> float:
        """Return how many more tasks of a kind may start."""
        room = self.room.get(kind)
        return self.room.get(kind.partition(" ")[0], 0) if room is None else room

    def is_open(self, kind: str, limit: str) -> bool:
        """Return whether another batch of a kind and a shared limit is worth a read."""
        if not limit or not self.room_for(kind):
            return self.room_for(kind) > 0
        grant = self.grants.get(limit)
        room = grant.room(self.now) + grant.may_ask(self.now) if grant else 1
        return room > 0 and room > sum(each.limit == limit for each in self.reading.values())

    def shut_until(self, limit: str) -> float:
        """Return when a slow rate lets the next task start; 0 if that may be soon."""
        grant = self.grants.get(limit)
        is_shut = grant and grant.starts_at > self.now + BLOCK and grant.lacks_starts(self.now)
        return grant.starts_at if grant and is_shut else 0.0

    def held_back(self) -> set[str]:
        """Return the kinds of tasks that only a limit keeps from a free thread."""
        if self.free <= 0 or not self.room or self.first():
            return set()
        return {kind for kind, _ in self.table.line.gates()}

    def first(self) -> Candidate | None:
        """Return the first candidate in line, unless a higher priority is being listed."""
        first = self.table.line.first(self.is_open)
        return first if first and first.entry.priority >= self.table.awaited else None


@frozen
class Plan:
    """What the poll loop does now, and when it plans again if nobody wakes it."""

    flush: bool
    read_roster: bool
    scans: tuple[Kind, ...]
    wake_at: float
    watch_every: float
    """How often to ask the store until then whether anybody has written."""


def plan(state: State, now: float) -> Plan:
    """Decide what to list and flush, and when to wake."""
    times = {
        kind: _poll_at(state) if kind is Kind.POLL else state.scans.due_at(kind) for kind in Kind
    }
    others = [state.flush_at, _roster_at(state), state.opens_at, state.table.wakes_at]
    watches = state.has_changed is False and state.free > 0
    return Plan(
        flush=state.flush_at <= now,
        read_roster=_roster_at(state) <= now,
        scans=tuple(kind for kind, due in times.items() if due <= now),
        wake_at=min(*times.values(), *others),
        watch_every=(state.poll_min or WATCH_EVERY) if watches else math.inf,
    )


def _poll_at(state: State) -> float:
    polled_at, longest = state.scans.polled_at, state.poll_max
    if not polled_at:
        return math.inf  # the look-back comes first
    won_at, won_type, wins = state.won
    start = state.scans.under_way.get(Kind.LOOK_BACK)
    if start and start.begun == polled_at and start.resume_at == math.inf:
        pause = longest / 2  # only the whole backlog tells what is first
    elif state.first():
        pause = longest * (0.8 if state.scans.is_long else 1)  # listing each shard takes time
    elif state.has_changed is not None:
        keys = len(state.table.rows) + state.scans.poll_size
        pause = keys / KEYS_A_SECOND if state.has_changed and state.free > 0 else longest
    else:
        # Only work that it has won makes a worker poll sooner; each empty poll adds half.
        is_held_back = not any(state.room.values()) and state.table.line.gates()
        pause = (polled_at - won_at) / 2 if state.free > 0 and not is_held_back else longest
        if state.poll_min is None:
            seat = state.table.line.roster.seat(won_type)
            pays = wins >= PAYS_FOR_A_POLL and 2 * state.claim_takes < seat.gap(longest)
            return seat.next_turn(polled_at, pause, longest, extra=pays and not pause)
    return polled_at + min(max(pause, state.poll_min or WATCH_EVERY), longest)


def _roster_at(state: State) -> float:
    read_at, reads = state.roster_read
    uptime = read_at - state.started_at
    if 0 <= uptime < SETTLED_AFTER:
        return read_at + max(3 * uptime, 1)
    if state.has_met_stranger:
        return read_at + state.poll_max
    return read_at + ROSTER_EVERY if read_at and state.reads > reads else math.inf


def to_probe(state: State, now: float) -> tuple[list[Candidate], list[Candidate]]:
    """Return which new candidates to claim at once, and which to probe before the rest.

    Earlier workers have probably claimed what they saw, and their newest claim tells which entries
    are taken. What came after their turns need not wait for that, if it leaves threads free.
    """
    seat = state.table.line.roster.seat(state.won[1])
    if seat.size == 1 or state.has_changed is not None or state.free <= 0:
        return [], []
    before = now - seat.gap(state.poll_max)
    rows = [each for each in state.table.rows.values() if each.is_unread and not each.in_line]
    seen = sorted((each for each in rows if each.not_before < before), key=lambda each: -each.due)
    fresh = [each for each in rows if before <= each.not_before <= now]
    return fresh if 2 * len(fresh) <= state.free else [], seen[:3] if len(seen) > 3 else []


def prefetch(state: State, kind: str, left: int = 1) -> int:
    """Return how many tasks may be claimed before a thread is free, of those `left` in a batch."""
    seconds = max(state.durations.get(kind, math.inf), 1e-6)
    is_large = state.saves_writes and left > 2 * state.threads and seconds <= AHEAD_IN_BATCH
    return state.threads * max(int(min(AHEAD_SECONDS / seconds, AHEAD_PER_THREAD)), is_large)


def next_read(state: State, *, ahead: bool) -> Candidate | None:
    """Return the batch for a free thread to read, if there is demand for its tasks."""
    first = state.first()
    is_careful = first and (first.needs_thread or first.limit)
    if first is None or (is_careful and state.has_claims_waiting):
        return None
    extra = prefetch(state, first.kind) if ahead and not is_careful else 0
    return first if state.free + extra > state.promised else None


def to_claim(state: State, tasks: Sequence[Task], now: float) -> Sequence[Task]:
    """Choose among the due tasks of a batch as many as there is demand for.

    A task whose worker has died is claimed with care, so that another death takes few tasks with
    it: after one death only for a free thread, and after two only if no other starts beside it.
    """
    kind = tasks[0].kind
    tasks = sorted(tasks, key=lambda task: (_deadline(task), task.available_at))
    plain = [task for task in tasks if not needs_thread(state, task, now)]
    careful = [task for task in tasks if needs_thread(state, task, now) and not must_be_alone(task)]
    chosen = plain[: max(state.free + prefetch(state, kind, len(tasks)), 0)]
    chosen += careful[: max(state.free - len(chosen), 0)]
    if not chosen and not state.has_claims_waiting:
        chosen = [task for task in tasks if must_be_alone(task)][:1]
    return chosen[: int(min(len(chosen), state.room_for(kind)))]


def needs_thread(state: State, task: Task, now: float) -> bool:
    """Return whether a task must not be prefetched.

    It may kill its worker, can't be retried, or could expire here while a peer is free.
    """
    is_pressing = bool(state.table.line.roster.peers) and _deadline(task) < now + MARGIN
    return task.lost_count > 0 or task.max_retries == 0 or is_pressing


def _deadline(task: Task) -> float:
    return task.expires_at.timestamp() if task.expires_at else math.inf
