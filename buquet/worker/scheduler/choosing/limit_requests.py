"""Decides what to ask of a shared limit, given the due tasks and the free threads.

`Grants` has the slots and starts, but knows nothing of the backlog. This module tells it the
demand, and moves a limit key's batches to another lane when the key's state changes.
"""

from __future__ import annotations

from attrs import define

from buquet.core.slots import LimitRecord
from buquet.worker.messages import LimitRequest, LimitWrite
from buquet.worker.scheduler.backlog.table import Table
from buquet.worker.scheduler.limits.grants import Grants, LimitDemand
from buquet.worker.scheduler.limits.rules import Rules
from buquet.worker.scheduler.limits.usage import Usage
from buquet.worker.scheduler.load import Load


@define(eq=False)
class LimitRequests:
    """The steps of a request that takes or gives back slots and starts."""

    _load: Load
    _table: Table
    _rules: Rules
    _grants: Grants
    _usage: Usage

    def begin(self, request: LimitRequest) -> bool:
        """Return whether to read a limit. Its key is then busy until `end`."""
        if request.limit and self._rules.verdict(request.kind, request.key).is_long_wait:
            return False
        self.track(request.key)
        if request.limit is None:
            return self._grants.begin_release(request.key)
        return self._grants.begin_acquire(request.key, request.limit, self._load.now)

    def is_short_of_slots(self, request: LimitRequest, record: LimitRecord) -> bool:
        """Return whether a limit has fewer free slots than this worker needs.

        The caller then checks whether any of the slots' holders have died.
        """
        if request.limit is None:
            return False
        startable_tasks = self._demand_under_limit(request).startable_tasks
        return self._grants.is_short_of_slots(request.key, record, startable_tasks)

    def decide_write(
        self, request: LimitRequest, record: LimitRecord, chance: float
    ) -> LimitWrite | None:
        """Return the write to make after reading a limit, if any. `chance` is a random fraction."""
        demand = self._demand_under_limit(request)
        return self._grants.decide(request, record, demand, chance, self._load.now)

    def postpone_batches_if_closed(self, key: str) -> None:
        """Take a limit key's batches out of the ready queue, if the limit will stay full."""
        if self._grants.is_closed(key, self._load.now):
            self._table.reclassify(key, self._load.now)

    def end(
        self, request: LimitRequest, write: LimitWrite | None = None, pause: float = 0.0
    ) -> None:
        """End a limit request: record its write, or the pause that follows a failure."""
        if write:
            self._grants.note_write(request, write, self._load.now)
        self._grants.finish(request, pause, self._load.now)

    def release_idle_slots(self, *, at_once: bool = False) -> list[LimitRequest]:
        """Return requests that give back unused slots and starts. The caller must make them all."""
        return self._grants.release_idle_slots(self._load.now, at_once=at_once)

    def lease_lapsed(self) -> None:
        """Stop using all slots, since other workers may have taken them."""
        self._grants.lapse()

    def track(self, key: str) -> None:
        """Start tracking a limit key, which gives its batches a lane of their own."""
        if key not in self._grants:
            self._grants.track(key, self._load.now)
            self._table.reclassify(key, self._load.now)

    def _demand_under_limit(self, request: LimitRequest) -> LimitDemand:
        """Return how many tasks want room under a limit key, and how many have a thread."""
        tasks = request.tasks + self._table.count_queued(request.key) if request.tasks else 1
        tasks = int(min(tasks, self._rules.verdict(request.kind).room or 1))
        startable_tasks = min(max(self._load.free_threads, 0) + 1, tasks)
        return LimitDemand(tasks, startable_tasks, self._usage.durations.get(request.kind, 1.0))
