"""Hands jobs to pool threads: hooks first, then claimed tasks, chores, and batches to read.

It keeps the planner's state under one lock, and books what the planner decides.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from attrs import evolve

from buquet.core.model import Task
from buquet.ledger.ledger import Ledger
from buquet.worker.handlers import HandlerRegistry
from buquet.worker.jobs import (
    CallHooks,
    Candidate,
    Chore,
    Claim,
    Job,
    Lease,
    Reservation,
    Wake,
    must_be_alone,
)
from buquet.worker.plan import planner
from buquet.worker.plan.grant import Demand
from buquet.worker.plan.order import Line
from buquet.worker.plan.scan import Scans
from buquet.worker.plan.table import Table
from buquet.worker.settings import Settings
from buquet.worker.timer import Backoff, Timer

CLAIMED_TOGETHER = 100
"""How many single tasks are claimed with one call, if the store shares commits."""

CHORE_WITHIN = 0.25
"""How many seconds a chore waits for a pool thread."""

LOOK_AGAIN = 5.0
"""After how many seconds to read a batch again if a read has come to nothing."""


class Dispatcher:
    """The jobs waiting for the threads of a worker, and the room for more."""

    def __init__(
        self, ledger: Ledger, settings: Settings, registry: HandlerRegistry, lease: Lease
    ) -> None:
        self.timer = Timer(ledger.store.clock)
        self.backoff = Backoff(ledger.store.clock)
        """The pauses after claims that the store did not accept."""
        self.is_closed = False
        self.state = _new_state(ledger, settings, registry)
        self.state.table.line.shut_until = self.state.shut_until
        self._ledger = ledger
        self._registry = registry
        self._lease = lease
        self._changed = threading.Condition()
        self._claimed: deque[Claim] = deque()
        self._waiting = 0  # threads
        self._reading = self.state.reading
        self._chores: dict[Chore, float] = {}  # with the time at which each is overdue
        self._rechecks: dict[Wake, None] = {}
        self._was_recheck = False
        self._writing: list[threading.Thread] = []  # one for each batch; will soon be free
        self._reserved = 0  # tasks that they are claiming
        self._alone: str | None = None  # the id of a task beside which no other may start
        self._has_hooks = False

    @contextmanager
    def planning(self) -> Iterator[float]:
        """Lock the state, bring it up to date, and give the time. Threads hear of any change."""
        with self._changed:
            yield self._update()
            self._wake_one()

    def _update(self, ending: Sequence[Claim] = ()) -> float:
        state, moment, pause = self.state, self._ledger.now(), self.backoff.left()
        now = state.now = moment.timestamp()
        self._count_threads()
        state.opens_at = now + (pause or self._registry.opens_in())
        state.room = {}
        if self._lease.allows_claims(moment) and not (self._alone or self.is_closed):
            state.room = self._registry.room(self._reading.values(), ending)
        state.table.wake(now)
        return now

    def _count_threads(self) -> None:
        claims = len(self._claimed) + self._reserved
        self.state.free = self._waiting + len({*self._writing}) - claims
        self.state.has_claims_waiting = claims > 0

    def _wake_one(self) -> None:
        """Wake one thread, which wakes the next. If all were woken, most would find nothing."""
        if self._waiting and (self._has_jobs() or self._next_read()):
            self._changed.notify()

    def _has_jobs(self) -> bool:
        return bool(self._claimed or self._has_hooks or self._chores or self._rechecks)

    def _next_read(self) -> Candidate | None:
        self._count_threads()
        # Threads that read beside each other on a local disk only wait for Python's lock.
        return planner.next_read(self.state, ahead=not self._ledger.store.shares_commits)

    # --- jobs

    def next(self, *, block: bool = True) -> Job | None:
        """Take the next job; None if closed, or if there is none and the call may not block."""
        with self._changed:
            self._waiting += 1
            has_waited = False
            try:
                while not self.is_closed:
                    if (job := self._take()) or not block:
                        self._wake_one()
                        return job
                    if not self.state.first() or (self.backoff.failures and not has_waited):
                        self.timer.wake()
                    has_waited = True
                    self._changed.wait()
                return None
            finally:
                self._waiting -= 1

    def _take(self) -> Job | None:
        if self._has_hooks:
            self._has_hooks = False
            return CallHooks()
        if self._claimed:
            return self._claimed.popleft()
        if self._chores:
            return self.take_chore(math.inf)
        self._update()
        first = self._next_read()
        # Rechecks are many and rarely of use, so they alternate with reads.
        self._was_recheck = bool(self._rechecks) and not (first and self._was_recheck)
        if self._was_recheck:
            del self._rechecks[recheck := next(iter(self._rechecks))]
            return recheck
        return self._begin_read(first) if first and not self.backoff.left() else None

    def _begin_read(self, candidate: Candidate) -> Candidate:
        state, table = self.state, self.state.table
        table.line.advance(candidate, min(candidate.count, state.threads), state.is_open)
        table.take(candidate)
        if table.lanes[candidate.lane].reads_left == 0:
            self.timer.wake()
        self._reading[candidate.entry.key] = candidate
        state.promised += candidate.count - 1
        state.reads += 1
        return candidate

    def take_alike(self, first: Candidate) -> list[Candidate]:
        """Take more single tasks of the same short type, to be claimed together with one."""
        kind, found = first.kind, list[Candidate]()
        if first.count > 1 or self._registry.is_limited(kind):
            return found
        with self._changed:
            most = min(planner.prefetch(self.state, kind), CLAIMED_TOGETHER) - 1
            while len(found) < most and (best := self.state.first()):
                if (best.kind, best.count, best.needs_thread) != (kind, 1, False):
                    break
                found.append(self._begin_read(best))
            self.state.promised += len(found)
        return found

    def done_reading(self, candidates: Sequence[Candidate]) -> None:
        """Note that the batches of these candidates have been read."""
        with self._changed:
            self.state.promised -= sum(each.count for each in candidates) - 1
            for each in candidates:
                self._reading.pop(each.entry.key, None)
            now = self._update()
            for each in candidates:
                if self.state.table.rows.get(each.entry.key) is each:
                    self.offer(evolve(each, not_before=now + LOOK_AGAIN, loaded=None), now)
            self._wake_one()

    def offer(self, candidate: Candidate, now: float) -> None:
        """Enter what is known of a batch, unless a poll will find it in time."""
        if candidate.entry.due > now + self.state.poll_max:
            return
        with self._changed:
            self.state.table.offer(candidate, now)
            if candidate.not_before <= now:
                self._changed.notify()
            else:
                self.timer.wake(candidate.not_before - now)

    def drop(self, key: str, now: float) -> None:
        """Forget an entry that its batch no longer wants."""
        with self._changed:
            self.state.table.drop(key, now)

    def call_hooks(self) -> None:
        """Let one thread call the hooks that are due."""
        with self._changed:
            self._has_hooks = True
            self._wake_one()

    def add_chore(self, chore: Chore) -> None:
        """Let a thread do a chore, unless the same one is waiting."""
        with self._changed:
            if isinstance(chore, Wake) and chore.listed:
                self._rechecks[chore] = None
            else:
                self._chores.setdefault(chore, self._ledger.store.clock.monotonic() + CHORE_WITHIN)
                self.timer.wake(CHORE_WITHIN)
            self._changed.notify()

    def take_chore(self, overdue_at: float) -> Chore | None:
        """Take the oldest chore, if it is overdue at a time in monotonic seconds."""
        with self._changed:
            chore = next(iter(self._chores), None)
            if chore is None or self._chores[chore] > overdue_at:
                return None
            del self._chores[chore]
            return chore

    # --- shared limits

    def has_room(self, key: str) -> bool:
        """Return whether a task of a shared limit can be claimed without asking the store."""
        with self._changed:
            grant = self.state.grants.get(key)
            return grant is not None and grant.room(self._update()) > 0

    def is_full(self, key: str) -> bool:
        """Return whether a shared limit has no room, and asking for some is of no use yet."""
        with self._changed:
            grant, now = self.state.grants.get(key), self._ledger.now().timestamp()
            return grant is not None and not (grant.room(now) or grant.may_ask(now))

    def has_starts(self, key: str) -> bool:
        """Return whether starts of a shared rate are reserved, which must be used in time."""
        grant = self.state.grants.get(key)
        return bool(grant and grant.starts and not grant.lacks_starts(self.state.now))

    def demand(self, key: str, kind: str, tasks: int, overhead: float) -> Demand:
        """Return the demand for a shared limit, for a thread that has found `tasks` in a batch."""
        with self._changed:
            state = self.state
            self._count_threads()
            rows = state.table.rows.values()
            tasks += sum(each.count for each in rows if each.limit == key and each.in_line)
            local = self._registry.limits.get(kind)
            tasks = min(tasks, local.room() or 1) if local else tasks
            seconds = state.durations.get(kind, 1.0) + overhead
            return Demand(tasks, max(state.free, 0) + 1, state.threads, seconds)

    # --- claims

    def reserve(
        self,
        key: str,
        tasks: Sequence[Task],
        *,
        is_next: bool,
        ending: Sequence[Claim] = (),
        shared: str = "",
        at: float = 0.0,
    ) -> Reservation:
        """Choose tasks to claim, and reserve room for them. `assign` must follow, once.

        Args:
            key: that of the batch's entry.
            tasks: those in it that could be claimed.
            is_next: whether the batch was first in line when it was taken. If not, it must be now.
            ending: the claims that the same write ends.
            shared: the key of the tasks' shared limit, if they have one.
            at: the time of the claim, for that limit.
        """
        with self._changed:
            self._writing.append(threading.current_thread())
            if not tasks:
                return Reservation()
            self._reading.pop(key, None)
            now, state = self._update(ending), self.state
            row, first = state.table.rows.get(key), None if is_next else state.first()
            if first and first is not row and not first.is_void:
                return Reservation()
            chosen = planner.to_claim(state, tasks, now)
            grant = state.grants.get(shared)
            if shared:  # never prefetched: that would waste a slot, or delay a start
                ends = sum(each.limit == shared for each in ending)
                room = grant.room(at, ending=ends) if grant else 0
                chosen = chosen[: max(min(room, state.free), 0)]
            if limit := self._registry.limits.get(tasks[0].kind):
                ends = sum(each.kind == tasks[0].kind for each in ending)
                chosen = chosen[: limit.take(len(chosen), ending=ends)]
            if first:
                state.table.line.advance(first, len(chosen), state.is_open)
            if row and len(chosen) == row.entry.count:
                row.is_taken = True
            if chosen and must_be_alone(chosen[0]):
                self._alone = chosen[0].id
            self._reserved += len(chosen)
            starts = grant.take(len(chosen), at) if grant and chosen else []
            return Reservation(chosen, shared, starts, self._lease.lapses)

    def assign(self, reserved: Reservation, claims: Sequence[Claim]) -> Sequence[Claim]:
        """Queue the claims made of the chosen tasks. Return them if the worker is stopping."""
        chosen = reserved.tasks
        if chosen and (limit := self._registry.limits.get(chosen[0].kind)):
            limit.refund(len(chosen) - len(claims))
        with self._changed:
            self._writing.remove(threading.current_thread())
            self._reserved -= len(chosen)
            if chosen and reserved.limit:
                self._book(reserved, claims)
            if chosen and not claims:
                self.done(chosen[0])
            if self.is_closed:
                return claims
            self._claimed.extend(claims)
            if claims and len(self._claimed) > self._waiting:
                self.timer.wake(claims[0].patience)
            self._wake_one()
            return ()

    def _book(self, reserved: Reservation, claims: Sequence[Claim]) -> None:
        """Free the room of claims that were not made. Those that lost their slot must not start."""
        if unused := len(reserved.tasks) - len(claims):
            grant = self.state.grants[reserved.limit]
            grant.end(unused, self._update())
            grant.refund(reserved.starts[len(claims) :])
        for claim in claims:
            claim.lease_lost |= reserved.lapses != self._lease.lapses
        self.timer.wake()

    def end_claims(self, claims: Sequence[Claim]) -> None:
        """Note that claims have ended: their limits may permit more."""
        for claim in claims:
            if limit := self._registry.limits.get(claim.kind):
                limit.end(1)
                self.timer.wake()
            if claim.limit:
                with self._changed:
                    self.state.grants[claim.limit].end(1, self._update())
                self.timer.wake()

    def done(self, task: Task) -> None:
        """Note that an attempt is over, or will not be made."""
        if self._alone == task.id:
            self._alone = None
            self.timer.wake()

    def next_claim(self) -> Claim | None:
        """Return the next claim that waits for a thread."""
        with self._changed:
            return self._claimed[0] if self._claimed else None

    def stale_at(self) -> float:
        """Return when a claim or a chore will have waited too long, in monotonic seconds."""
        with self._changed:
            claims = (each.claimed_at + each.patience for each in self._claimed)
            return min((*claims, next(iter(self._chores.values()), math.inf)))

    def withdraw(self, now: float) -> list[Claim]:
        """Take back the claims that have waited too long for a thread."""
        with self._changed:
            stale = [each for each in self._claimed if each.claimed_at + each.patience <= now]
            for each in stale:
                self._claimed.remove(each)
                self.done(each.task)
            return stale

    def close(self) -> list[Claim]:
        """Release all threads. Return the claims that none has taken."""
        with self._changed:
            self.is_closed = True
            self._changed.notify_all()
            return self.withdraw(math.inf)

    def is_idle(self) -> bool:
        """Return whether all threads wait, and no job waits for them."""
        with self._changed:
            return self._waiting == self.state.threads and not self._has_jobs()


def _new_state(ledger: Ledger, settings: Settings, registry: HandlerRegistry) -> planner.State:
    is_remote, poll_max = not ledger.store.shares_commits, settings.poll_max.total_seconds()

    def cost(candidate: Candidate) -> tuple[float, float]:
        # A second for a type that has not run yet, and something for the requests of a batch.
        kind = candidate.kind
        seconds = registry.durations.get(kind, 1.0)
        seconds += (0.1 if is_remote else 0.01) / candidate.count
        limit = registry.limits.get(kind)
        spacing = limit.spacing(seconds) if limit else 0.0
        if candidate.limit and (shared := registry.shared_limit(kind)):
            peers = table.line.roster.seat(candidate.entry.task_type).size
            by_slots = seconds / (shared.concurrency or math.inf)
            spacing = max(spacing, peers * shared.spacing, peers * by_slots)
        return seconds / settings.threads, spacing

    table = Table(Line(salt=int(ledger.digits(8), 16)), cost)
    table.limited = registry.limits
    return planner.State(
        threads=settings.threads,
        poll_min=settings.poll_min.total_seconds() if settings.poll_min else None,
        poll_max=poll_max,
        table=table,
        scans=Scans(table, poll_max, is_thrifty=is_remote),
        durations=registry.durations,
        started_at=ledger.now().timestamp(),
        won=(ledger.now().timestamp(), "", 0),
    )
