"""Charges tenants for the time in which their tasks keep other tenants waiting.

`RoundRobin` keeps the accounts, and lets the tenant with the least time go first. Tasks that jump
the queue for their deadlines bypass the round robin, so they aren't charged.
"""

import math
from collections.abc import Sequence
from statistics import median_low

from attrs import define, field

from buquet.core.model import Task
from buquet.worker.jobs import Claim
from buquet.worker.messages import Candidate
from buquet.worker.scheduler.backlog.ready_queue import ReadyQueue
from buquet.worker.scheduler.backlog.round_robin import RoundRobin
from buquet.worker.scheduler.choosing.order import Order
from buquet.worker.scheduler.estimates import Estimates
from buquet.worker.scheduler.in_flight import InFlight
from buquet.worker.scheduler.limits.rules import Rules


@define(eq=False)
class Charges:
    """Works out what a tenant's claims and attempts cost."""

    _in_flight: InFlight
    _order: Order
    _queue: ReadyQueue
    _round_robin: RoundRobin
    _rules: Rules
    _estimates: Estimates
    _last_attempt_ended_at: float = field(default=-math.inf, init=False)
    """In monotonic seconds. It is kept only while there are tenants."""

    def note_turn(self, tenant: str, kind: str, tasks: Sequence[Task], *, is_old: bool) -> None:
        """Record that a tenant is about to claim tasks, and charge it for the requests."""
        has_tenants = tenant or self._round_robin.heaps
        if has_tenants and is_old:
            seconds = self._estimates.request_seconds
            self._round_robin.charge_turn(tenant, tasks[0].priority, kind, seconds)
        self._round_robin.note_turn(tenant)

    def attempt_ended(self, claim: Claim, seconds: float) -> None:
        """Charge a claim's tenant for its attempt, if that has started."""
        has_tenants = claim.tenant or self._round_robin.heaps
        if has_tenants and claim.started_at is not None:
            self._round_robin.note_duration(claim.tenant, claim.kind, seconds)
            ended_at = claim.started_at + seconds
            if claim.is_old:
                max_cost = self._max_cost(claim.tenant, ended_at)
                cost = self._cost_of_attempt(claim.kind, min(seconds, max_cost))
                self._round_robin.charge_attempt(
                    claim.tenant, claim.task.priority, claim.kind, cost
                )
            self._last_attempt_ended_at = ended_at

    def _max_cost(self, tenant: str, now: float) -> float:
        """Return the most thread time that a tenant can be charged for one attempt.

        The limit is about twice the duration of the tasks that other tenants are running. One slow
        task among quick tasks delays nobody. If it were charged in full, its tenant's short tasks
        would have to wait for many rounds.
        """
        starts = [
            claim.started_at
            for claim in self._in_flight.claims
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
        if not spacing or self._queue.first(self._waits_only_for_thread):  # threads are scarce
            return seconds
        # Starts are scarce, and so are threads if none is free.
        return spacing if self._in_flight.free_threads > 0 else max(spacing, seconds)

    def _waits_only_for_thread(self, batch: Candidate) -> bool:
        return not self._rules.rate_spacing(batch.kind) and self._order.may_start(batch)
