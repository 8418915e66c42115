"""Chooses the tasks to claim in a batch, and counts them until their claims end.

A claim is a write, which takes time and can lose a race. So its tasks count against threads, limits
and their tenant before the write, or other threads would use the same room meanwhile.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from functools import partial

from attrs import define

from buquet.core.model import Task
from buquet.worker.jobs import Claim, must_run_alone
from buquet.worker.messages import (
    Reservation,
)
from buquet.worker.scheduler.backlog.ready_queue import MayStart, ReadyQueue
from buquet.worker.scheduler.backlog.round_robin import RoundRobin
from buquet.worker.scheduler.backlog.table import Table
from buquet.worker.scheduler.choosing.old_task_quota import OldTaskQuota
from buquet.worker.scheduler.choosing.order import Order
from buquet.worker.scheduler.limits.grants import Grants
from buquet.worker.scheduler.limits.rules import Rules, deadline_of
from buquet.worker.scheduler.load import Load


@define(eq=False)
class Reservations:
    """The room that tasks take, from their choice to the end of their claims."""

    _load: Load
    _order: Order
    _quota: OldTaskQuota
    _table: Table
    _queue: ReadyQueue
    _round_robin: RoundRobin
    _rules: Rules
    _grants: Grants
    _is_remote: bool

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
        """Choose tasks to claim, and reserve room for them until `claimed` is called.

        Args:
            key: the key of the batch's entry.
            tasks: its due tasks of one kind and limit key.
            limit: that limit key, if they have a shared limit.
            is_next: whether the batch was first when its read began. If not, it must be now.
            ending_claims: the claims that the same write ends.
            at: the time that the claims will carry.
        """
        self._load.end_read(key)
        is_old = self._quota.begin_claim(key)
        if limit:
            self._order.wait_for_rivals_being_read(limit, tasks[0].priority)
        first_batch = None if is_next else self._order.first(ending_claims)
        is_passed = (
            first_batch
            and first_batch.entry.key != key
            and self._order.may_preempt(first_batch, ending_claims)
        )
        if is_passed or self._order.is_outranked(tasks[0].priority, limit, ending_claims):
            return Reservation()
        kind = tasks[0].kind
        batches_being_read = () if is_next and limit else self._load.batches_being_read.values()
        room = self._rules.verdict(
            kind, limit, ending_claims=ending_claims, batches_being_read=batches_being_read, at=at
        ).room
        if limit:  # never prefetched: that would waste a slot, or delay a start
            room = min(room, max(self._load.free_threads, 0))
        row = self._table.rows.get(key)
        tenant = row.candidate.tenant if row else ""
        chosen_tasks = self._choose_tasks(tasks, tenant)[: int(min(room, len(tasks)))]
        if not chosen_tasks:
            return Reservation()
        may_start = partial(self._order.may_start, ending_claims=ending_claims)
        choice = (
            self._queue.note_chosen(first_batch, may_start, self._load.now) if first_batch else None
        )
        if choice:
            is_old = choice.is_old
        if is_old:
            chosen_tasks = self._leave_threads_to_urgent(chosen_tasks, limit, may_start)
            self._quota.count_old_reservation(len(chosen_tasks))
        if choice:
            self._quota.count_starts(len(chosen_tasks), choice)
        self._table.note_claim(key, len(chosen_tasks))
        self._round_robin.note_turn(tenant, kind, len(chosen_tasks))
        self._rules.count_against_local_limit(kind, len(chosen_tasks))
        if must_run_alone(chosen_tasks[0]):
            self._rules.run_alone(chosen_tasks[0])
        self._load.count_reserved(len(chosen_tasks))
        starts = self._grants.take(limit, len(chosen_tasks), at or self._load.now) if limit else ()
        is_limited = bool(limit) or self._rules.is_limited(kind)
        lapses = self._grants.lease_lapse_count
        return Reservation(chosen_tasks, key, limit, starts, lapses, is_limited, is_old, tenant)

    def _choose_tasks(self, tasks: Sequence[Task], tenant: str) -> list[Task]:
        """Choose the most urgent due tasks of a batch, as many as the threads can take.

        A task whose worker has died is claimed only for a free thread, and after two deaths only if
        no other task starts beside it. So another crash affects few tasks.
        """
        prefetchable_tasks: list[Task] = []
        unprefetchable_tasks: list[Task] = []
        for task in sorted(tasks, key=lambda task: (deadline_of(task), task.available_at)):
            if self._rules.needs_free_thread(task):
                unprefetchable_tasks.append(task)
            else:
                prefetchable_tasks.append(task)
        # A large batch prefetches seconds of work, which would hold up these rivals.
        has_rival = self._is_remote and (
            self._order.is_reading_higher_priority(tasks[0].priority)
            or (
                len(tasks) > 1 and self._order.has_rival_with_small_batch(tenant, tasks[0].priority)
            )
        )
        batch_size = 1 if has_rival else len(tasks)
        free_threads = self._load.free_threads
        if free_threads > 1 and self._round_robin.heaps:  # long tasks would keep them all for long
            free_threads = math.ceil(free_threads / self._round_robin.count_with(tenant))
        demand = free_threads + self._rules.prefetch_count(tasks[0].kind, batch_size)
        chosen_tasks = prefetchable_tasks[: max(demand, 0)]
        spare_threads = max(free_threads - len(chosen_tasks), 0)
        ordinary_tasks = [task for task in unprefetchable_tasks if not must_run_alone(task)]
        chosen_tasks += ordinary_tasks[:spare_threads]
        if chosen_tasks or self._load.has_tasks_to_start:
            return chosen_tasks
        return [task for task in unprefetchable_tasks if must_run_alone(task)][:1]

    def _leave_threads_to_urgent(
        self, chosen_tasks: list[Task], limit: str, may_start: MayStart
    ) -> list[Task]:
        """Return those tasks of an old batch that may go before a waiting batch at risk."""
        task = chosen_tasks[0]
        urgent_batch = self._queue.first_at_risk(task.priority, may_start)
        if urgent_batch is None or urgent_batch.deadline >= deadline_of(task):
            return chosen_tasks
        if not self._quota.shares_threads(urgent_batch, task.kind, limit):
            return chosen_tasks
        room = self._quota.room_for_old(task.kind, task.priority)
        return chosen_tasks[: max(room, 1)]

    def claimed(self, reservation: Reservation, count: int) -> bool:
        """Record that `count` of the reserved tasks were claimed, and free the room of the rest.

        This undoes what `reserve` has counted for the rest: in the quota of old tasks, the round
        robin and the limits. If that opens or closes a limit key, its batches change lanes.

        Return False if the lease has lapsed since the reservation, so that their slots are lost.
        """
        task = reservation.tasks[0]
        limit = reservation.limit
        unused_count = len(reservation.tasks) - count
        self._load.count_reserved(-len(reservation.tasks))
        if reservation.is_old:
            self._quota.count_old_reservation(-len(reservation.tasks))
        else:
            self._quota.count_urgent_claims(count)
        if not count:  # the write has lost a race, and tries again
            self._rules.end_attempt(task)
            self._order.make_lower_priorities_wait(reservation.entry_key)
        if unused_count:
            self._round_robin.count_claims(reservation.tenant, task.kind, -unused_count)
            self._rules.count_against_local_limit(task.kind, -unused_count)
        if not limit:
            return True
        was_closed = self._grants.is_closed(limit, self._load.now)
        if unused_count:
            self._grants.end(limit, unused_count, self._load.now, refund=reservation.starts[count:])
        elif reservation.starts:
            self._grants.note_start_used(limit, reservation.starts[-1], self._load.now)
        if was_closed != self._grants.is_closed(limit, self._load.now):
            self._table.reclassify(limit, self._load.now)
        self._order.reset_closed_key_reads(task.kind)
        return reservation.lease_lapse_count == self._grants.lease_lapse_count

    def attempt_ended(self, claim: Claim, seconds: float) -> None:
        """Record that an attempt is over or won't start. If it ran alone, others may start."""
        self._rules.end_attempt(claim.task)
        self._quota.count_time(seconds, is_old=claim.is_old)
        self._round_robin.count_claims(claim.tenant, claim.kind, -1)

    def claim_ended(self, claim: Claim) -> None:
        """Free the room that a claim has used under its limits."""
        if local_limit := self._rules.local_limit(claim.kind):
            local_limit.end()
        if claim.limit:
            self._grants.end(claim.limit, 1, self._load.now)
