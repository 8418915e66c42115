"""Counts the tasks that are chosen in a batch, until their claims end.

A claim is a write, which takes time and can lose a race. So its tasks count against threads, limits
and their tenant before the write, or other threads would use the same room meanwhile.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from attrs import define

from buquet.core.model import Task
from buquet.worker.jobs import Claim, is_suspect
from buquet.worker.messages import Reservation
from buquet.worker.scheduler.backlog.lanes import NO_TENANT
from buquet.worker.scheduler.backlog.table import Table
from buquet.worker.scheduler.choosing.charges import Charges
from buquet.worker.scheduler.choosing.old_task_quota import OldTaskQuota
from buquet.worker.scheduler.choosing.order import Order
from buquet.worker.scheduler.choosing.selector import ClaimRequest, Selection, Selector
from buquet.worker.scheduler.crashes import CrashWaits
from buquet.worker.scheduler.limits.grants import Grants
from buquet.worker.scheduler.limits.rules import Rules
from buquet.worker.scheduler.load import Load
from buquet.worker.scheduler.remote.claim_bounds import ClaimBounds


@define(eq=False)
class Reservations:
    """Counts tasks against threads and limits, from when they are chosen until they finish."""

    _load: Load
    _order: Order
    _selector: Selector
    _charges: Charges
    _crash_waits: CrashWaits
    _quota: OldTaskQuota
    _table: Table
    _rules: Rules
    _grants: Grants
    _claim_bounds: ClaimBounds | None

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
        request = ClaimRequest(
            key, tasks, limit, tenant, is_next, ending_claims, at or self._load.now
        )
        selection = self._selector.select(request, is_old=is_old)
        return self._take_room(request, selection) if selection else Reservation()

    def _take_room(self, request: ClaimRequest, selection: Selection) -> Reservation:
        """Count the selected tasks against the threads, the order and their limits."""
        tasks = selection.tasks
        count = len(tasks)
        kind = tasks[0].kind
        limit = request.limit
        self._load.count_reserved(count)
        if self._claim_bounds:
            self._claim_bounds.add(tasks)
        self._table.note_claim(request.key, count)
        self._charges.note_turn(request.tenant, kind, tasks, is_old=selection.is_old)
        if selection.is_old:
            self._quota.count_old_reservation(count)
        if selection.choice:
            self._order.note_choice(selection.choice)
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
            if task.lost_count:
                self._crash_waits.suspects.end(task)
            self._order.make_lower_priorities_wait(reservation.entry_key)
        if unused_count:
            self._charges.refund(reservation.tenant, task.kind, unused_count)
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
        """Record that an attempt is over after `seconds`, or won't start.

        `other_claims` are the worker's remaining claims, which show how long other tasks take.
        """
        self._crash_waits.attempt_ended(claim, seconds)
        self._quota.count_time(seconds, is_old=claim.is_old)
        self._charges.attempt_ended(claim, seconds, other_claims)

    def claim_ended(self, claim: Claim) -> None:
        """Free the room that a claim has used under its limits."""
        if local_limit := self._rules.local_limit(claim.kind):
            local_limit.end()
        if claim.limit:
            self._grants.end(claim.limit, 1, self._load.now)
