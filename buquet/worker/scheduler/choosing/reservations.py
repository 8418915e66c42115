"""Chooses the tasks to claim in a batch, and counts them until their claims end.

A claim is a write, which takes time and can lose a race. So its tasks count against threads, limits
and their tenant before the write, or other threads would use the same room meanwhile.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from functools import partial
from statistics import median_low
from typing import NamedTuple

from attrs import define

from buquet.core.model import Task
from buquet.worker.jobs import Claim, deadline_of, is_suspect
from buquet.worker.messages import Candidate, Reservation, recovered_among
from buquet.worker.scheduler.backlog.lanes import NO_TENANT
from buquet.worker.scheduler.backlog.ready_queue import Choice, MayStart, ReadyQueue
from buquet.worker.scheduler.backlog.round_robin import RoundRobin
from buquet.worker.scheduler.backlog.table import Table
from buquet.worker.scheduler.choosing.old_task_quota import OldTaskQuota
from buquet.worker.scheduler.choosing.order import Order
from buquet.worker.scheduler.crashes import CrashWaits
from buquet.worker.scheduler.estimates import Estimates
from buquet.worker.scheduler.limits.claim_bounds import ClaimBounds
from buquet.worker.scheduler.limits.grants import Grants
from buquet.worker.scheduler.limits.rules import Rules
from buquet.worker.scheduler.load import Load


class _Request(NamedTuple):
    """The arguments of `reserve`, with the batch's tenant."""

    key: str
    tasks: Sequence[Task]
    limit: str
    tenant: str
    is_next: bool
    ending_claims: Collection[Claim]
    at: float


class _Selection(NamedTuple):
    """The tasks to claim, before anything is counted."""

    tasks: list[Task]
    is_old: bool
    choice: Choice | None
    """The choice of their batch, unless its read has counted that already."""


@define(eq=False)
class Reservations:
    """Counts tasks against threads and limits, from when they are chosen until they finish."""

    _load: Load
    _order: Order
    _crash_waits: CrashWaits
    _quota: OldTaskQuota
    _table: Table
    _queue: ReadyQueue
    _round_robin: RoundRobin
    _rules: Rules
    _estimates: Estimates
    _grants: Grants
    _claim_bounds: ClaimBounds | None
    _is_remote: bool
    _last_attempt_ended_at: float = -math.inf
    """In monotonic seconds. It is kept only while there are tenants."""

    def reserve(
        self,
        key: str,
        tasks: Sequence[Task],
        limit: str = "",
        *,
        is_next: bool,
        ending_claims: Collection[Claim] = (),
        at: float | None = None,
    ) -> Reservation:
        """Choose tasks to claim, and reserve room for them until `settle` is called.

        Args:
            key: the key of the batch's entry.
            tasks: its due tasks of one kind and limit key.
            limit: that limit key, if they have a shared limit.
            is_next: whether the batch was first when its read began. If not, it must be now.
            ending_claims: the claims that the same write ends.
            at: the time that the claims will carry.
        """
        # From here on, the batch's tasks count in place of its read.
        self._load.end_read(key)
        is_old = self._quota.begin_claim(key)
        if limit:
            self._order.wait_for_rivals_being_read(limit, tasks[0].priority)
        row = self._table.rows.get(key)
        tenant = row.candidate.tenant if row else NO_TENANT
        request = _Request(key, tasks, limit, tenant, is_next, ending_claims, at or self._load.now)
        selection = self._select(request, is_old=is_old)
        return self._take_room(request, selection) if selection else Reservation()

    # --- Choosing. Nothing in this section changes the state.

    def _select(self, request: _Request, *, is_old: bool) -> _Selection | None:
        """Return the tasks to claim; None if another batch goes first, or there is no room."""
        ending_claims = request.ending_claims
        first_batch = None if request.is_next else self._order.first(ending_claims)
        if first_batch and self._order.preempts(first_batch, request.key, ending_claims):
            return None
        if self._order.is_outranked(request.tasks[0].priority, request.limit, ending_claims):
            return None
        room = self._room_under_limits(request)
        tasks = self._choose_tasks(request.tasks, request.tenant)[:room]
        if not tasks:
            return None
        may_start = partial(self._order.may_start, ending_claims=ending_claims)
        choice = None
        if first_batch:
            choice = self._queue.compare_with_oldest(first_batch, may_start, self._load.now)
            is_old = choice.is_old
        if is_old:
            tasks = self._leave_threads_to_urgent(tasks, request.limit, may_start)
        return _Selection(tasks, is_old, choice)

    def _room_under_limits(self, request: _Request) -> int:
        """Return how many of the tasks their limits allow."""
        goes_before_reads = request.is_next and request.limit
        room = self._rules.verdict(
            request.tasks[0].kind,
            request.limit,
            ending_claims=request.ending_claims,
            batches_being_read=() if goes_before_reads else self._load.batches_being_read.values(),
            at=request.at,
        ).room
        if request.limit:  # never prefetched: that would waste a slot, or delay a start
            room = min(room, max(self._load.free_threads, 0))
        count = len(request.tasks)
        if self._claim_bounds:
            deadline = min(map(deadline_of, request.tasks))
            room = min(room, self._claim_bounds.room(deadline, count, request.ending_claims))
        return int(min(room, count))

    def _choose_tasks(self, tasks: Sequence[Task], tenant: str) -> list[Task]:
        """Choose the most urgent due tasks of a batch, as many as the threads can take.

        A task whose worker has died goes first, but is claimed only for a free thread. After two
        deaths, no other task starts together with it. So another crash affects few tasks.
        """
        tasks = self._crash_waits.startable(tasks)
        if not tasks:
            return []
        tasks = recovered_among(tasks) or tasks
        prefetchable_tasks: list[Task] = []
        unprefetchable_tasks: list[Task] = []
        is_slow = tenant and self._round_robin.is_slow(tenant, tasks[0].kind)
        for task in sorted(tasks, key=lambda task: (deadline_of(task), task.available_at)):
            if is_slow or self._rules.needs_free_thread(task):
                unprefetchable_tasks.append(task)
            else:
                prefetchable_tasks.append(task)
        has_rival = self._is_remote and self._would_prefetch_delay_rival(tasks, tenant)
        batch_size = 1 if has_rival else len(tasks)
        free_threads = self._load.free_threads
        # Divide the free threads, or one tenant's long tasks could occupy them all.
        if free_threads > 1 and self._round_robin.heaps:
            free_threads = math.ceil(free_threads / self._round_robin.count_with(tenant))
        demand = free_threads + self._estimates.prefetch_count(tasks[0].kind, batch_size)
        chosen_tasks = prefetchable_tasks[: max(demand, 0)]
        spare_threads = max(free_threads - len(chosen_tasks), 0)
        ordinary_tasks = [task for task in unprefetchable_tasks if not is_suspect(task)]
        chosen_tasks += ordinary_tasks[:spare_threads]
        if chosen_tasks or self._load.has_tasks_to_start:
            return chosen_tasks
        return [task for task in unprefetchable_tasks if is_suspect(task)][:1]

    def _would_prefetch_delay_rival(self, tasks: Sequence[Task], tenant: str) -> bool:
        # Prefetching from a large batch claims seconds of work. That would delay a batch of higher
        # priority that is being read, or another tenant's small batch.
        priority = tasks[0].priority
        if self._order.is_reading_higher_priority(priority):
            return True
        return len(tasks) > 1 and self._order.has_rival_with_small_batch(tenant, priority)

    def _leave_threads_to_urgent(
        self, chosen_tasks: list[Task], limit: str, may_start: MayStart
    ) -> list[Task]:
        """Return the tasks that may start while a batch with an urgent deadline is waiting."""
        task = chosen_tasks[0]
        urgent_batch = self._queue.first_at_risk(task.priority, may_start)
        if urgent_batch is None or urgent_batch.deadline >= deadline_of(task):
            return chosen_tasks
        if not self._quota.shares_threads(urgent_batch, task.kind, limit):
            return chosen_tasks
        room = self._quota.claimable_old_tasks(task.kind, task.priority)
        return chosen_tasks[: max(room, 1)]

    # --- Counting

    def _take_room(self, request: _Request, selection: _Selection) -> Reservation:
        """Count the selected tasks against the threads, the order and their limits."""
        tasks = selection.tasks
        count = len(tasks)
        kind = tasks[0].kind
        limit = request.limit
        self._load.count_reserved(count)
        if self._claim_bounds:
            self._claim_bounds.add(tasks)
        self._table.note_claim(request.key, count)
        has_tenants = request.tenant or self._round_robin.heaps
        # Tasks that jump the queue for their deadline bypass the round robin, and aren't charged.
        if has_tenants and selection.is_old:
            seconds = self._estimates.request_seconds
            self._round_robin.charge_turn(request.tenant, tasks[0].priority, kind, seconds)
        self._round_robin.note_turn(request.tenant, kind, count)
        if selection.is_old:
            self._quota.count_old_reservation(count)
        if selection.choice:
            self._queue.note_choice(selection.choice)
            self._quota.count_starts(count, selection.choice)
        self._rules.count_against_local_limit(kind, count)
        if is_suspect(tasks[0]):
            self._crash_waits.suspects.begin(tasks[0])
        starts = self._grants.take(limit, count, request.at) if limit else ()
        return Reservation(
            tasks,
            request.key,
            limit,
            starts,
            self._grants.lease_lapse_count,
            is_limited=bool(limit) or self._rules.is_limited(kind),
            is_old=selection.is_old,
            tenant=request.tenant,
        )

    def settle(self, reservation: Reservation, claimed_count: int) -> None:
        """End a reservation after its write, and free the room of the tasks left unclaimed."""
        task = reservation.tasks[0]
        unused_count = len(reservation.tasks) - claimed_count
        self._load.count_reserved(-len(reservation.tasks))
        if self._claim_bounds:
            self._claim_bounds.remove(reservation.tasks)
        if reservation.is_old:
            self._quota.count_old_reservation(-len(reservation.tasks))
        else:
            self._quota.count_urgent_claims(claimed_count)
        if not claimed_count:  # the write has lost a race, and tries again
            self._crash_waits.suspects.end(task)
            self._order.make_lower_priorities_wait(reservation.entry_key)
        if unused_count:
            self._round_robin.count_claims(reservation.tenant, task.kind, -unused_count)
            self._rules.count_against_local_limit(task.kind, -unused_count)
        if reservation.limit:
            self._settle_shared_limit(reservation, claimed_count)
            self._order.reset_closed_key_reads(task.kind)

    def _settle_shared_limit(self, reservation: Reservation, claimed_count: int) -> None:
        """Return unused capacity to a limit. Requeue its batches if it fills up or frees up."""
        limit = reservation.limit
        now = self._load.now
        unused_count = len(reservation.tasks) - claimed_count
        was_closed = self._grants.is_closed(limit, now)
        if unused_count:
            self._grants.end(limit, unused_count, now, refund=reservation.starts[claimed_count:])
        elif reservation.starts:
            self._grants.note_start_used(limit, reservation.starts[-1], now)
        if was_closed != self._grants.is_closed(limit, now):
            self._table.reclassify(limit, now)

    def has_lost_slots(self, reservation: Reservation) -> bool:
        """Return whether peers may have taken a reservation's slots, since the lease has lapsed."""
        has_lapsed = reservation.lease_lapse_count != self._grants.lease_lapse_count
        return bool(reservation.limit) and has_lapsed

    def attempt_ended(self, claim: Claim, seconds: float, other_claims: Collection[Claim]) -> None:
        """Record that an attempt is over or won't start. After a suspect, others may start."""
        self._crash_waits.attempt_ended(claim, seconds)
        self._quota.count_time(seconds, is_old=claim.is_old)
        has_tenants = claim.tenant or self._round_robin.heaps
        if has_tenants and claim.started_at is not None:
            self._round_robin.note_duration(claim.tenant, claim.kind, seconds)
            ended_at = claim.started_at + seconds
            if claim.is_old:  # urgent tasks aren't charged, as in `_take_room`
                max_cost = self._max_cost(claim.tenant, other_claims, ended_at)
                cost = self._cost_of_attempt(claim.kind, min(seconds, max_cost))
                self._round_robin.charge_attempt(
                    claim.tenant, claim.task.priority, claim.kind, cost
                )
            self._last_attempt_ended_at = ended_at
        self._round_robin.count_claims(claim.tenant, claim.kind, -1)

    def _max_cost(self, tenant: str, claims: Collection[Claim], now: float) -> float:
        """Return the most thread time that a tenant can be charged for one attempt.

        The limit is about twice the duration of the tasks that other tenants are running. One slow
        task among quick tasks delays nobody. If it were charged in full, its tenant's short tasks
        would have to wait for many rounds.
        """
        starts = [
            claim.started_at
            for claim in claims
            if claim.tenant != tenant and claim.started_at is not None
        ]
        # Threads that run quick tasks are often between two tasks. If no other tenant has a task
        # running, use the time when the last attempt ended.
        usual_start = median_low(starts or [self._last_attempt_ended_at])
        usual_seconds = 2 * max(now - usual_start, 0)  # on average, a running task is half done
        return 2 * usual_seconds

    def _cost_of_attempt(self, kind: str, seconds: float) -> float:
        """Return for how long an attempt has kept other tenants waiting.

        While only tasks with a rate wait, that is the time between two starts, or more if no thread
        is free. By thread time alone, the tenant with the shortest tasks would get most starts.
        """
        spacing = self._rules.rate_spacing(kind)
        if not spacing or self._queue.first(self._waits_only_for_thread):
            return seconds
        return spacing if self._load.free_threads > 0 else max(spacing, seconds)

    def _waits_only_for_thread(self, batch: Candidate) -> bool:
        return not self._rules.rate_spacing(batch.kind) and self._order.may_start(batch)

    def claim_ended(self, claim: Claim) -> None:
        """Free the room that a claim has used under its limits."""
        if local_limit := self._rules.local_limit(claim.kind):
            local_limit.end()
        if claim.limit:
            self._grants.end(claim.limit, 1, self._load.now)
