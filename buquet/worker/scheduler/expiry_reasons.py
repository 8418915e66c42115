"""Tells why a task has missed its deadline.

By the time a task expires, the limit that held it back may have room again. So a worker remembers
which kinds have recently waited for a limit, and its record tells the sweeps.
"""

from collections.abc import Collection, Iterator
from datetime import datetime
from itertools import chain

from attrs import define, evolve, field

from buquet.core import timing
from buquet.core.model import Task
from buquet.core.records import ALL_TASK_TYPES, WorkerRecord
from buquet.worker.messages import LIMIT_REASONS, WaitReason
from buquet.worker.scheduler.backlog.lanes import LATE, WAITING
from buquet.worker.scheduler.backlog.ready_queue import ReadyQueue
from buquet.worker.scheduler.backlog.table import Table
from buquet.worker.scheduler.in_flight import InFlight
from buquet.worker.scheduler.limits.grants import Grants
from buquet.worker.scheduler.limits.rules import Rules
from buquet.worker.scheduler.load import Load
from buquet.worker.scheduler.roster import Roster

REMEMBER_HELD_BACK_SECONDS = 90.0
"""For how long after a limit has held back a kind of task the limit is reported as the reason why
such tasks expire. This is long enough for the next sweep to see it."""


@define(eq=False)
class ExpiryReasons:
    """The kinds of tasks that limits have held back, and the reasons that follow."""

    _load: Load
    _in_flight: InFlight
    _table: Table
    _queue: ReadyQueue
    _rules: Rules
    _grants: Grants
    _roster: Roster
    _held_back_at: dict[str, float] = field(factory=dict)
    """By kind, when its tasks last waited for a limit."""

    def why_late(
        self, task: Task, limit: str, own_record: WorkerRecord, lease_end: datetime
    ) -> str:
        """Return why a task has missed its deadline, given this worker's own record."""
        reason = self._rules.verdict(task.kind, limit).reason
        own_record = evolve(own_record, held_back=self._kinds_to_blame(task, limit, reason))
        workers = self._workers_that_could_run(task, own_record, lease_end)
        return timing.why_late(task, self._pauses_to_blame(reason), workers)

    def _kinds_to_blame(self, task: Task, limit: str, reason: WaitReason | None) -> tuple[str, ...]:
        """Return the held-back kinds that may explain why this task is late."""
        if reason in LIMIT_REASONS:  # a limit still holds it back
            return (task.kind,)
        # If this worker hasn't used the task's limit key, only other keys of its kind were full.
        is_unused = limit and not (self._grants.knows(limit) or self._rules.local_limit(task.kind))
        return () if is_unused else self.held_back_kinds()

    def _workers_that_could_run(
        self, task: Task, own_record: WorkerRecord, lease_end: datetime
    ) -> list[WorkerRecord]:
        """Return this worker's record and those of its peers, all as live workers."""
        # The roster reads each record once, so only the fields that never change count.
        peers = timing.workers_alive_for(task, self._roster.records.values(), own_record.started_at)
        records = [own_record, *(evolve(peer, held_back=()) for peer in peers)]
        return [evolve(record, lease_expires_at=lease_end) for record in records]

    def _pauses_to_blame(self, reason: WaitReason | None) -> Collection[str]:
        """Return the pauses that may explain why a task with this verdict is late."""
        if reason is WaitReason.PAUSED:
            return [ALL_TASK_TYPES]
        # The queue of a type without a handler may be paused.
        return self._rules.paused_names if reason is WaitReason.NO_HANDLER else ()

    def held_back_kinds(self) -> tuple[str, ...]:
        """Return the kinds that have recently waited for a limit."""
        since = self._load.now - REMEMBER_HELD_BACK_SECONDS
        return tuple(sorted(kind for kind, at in self._held_back_at.items() if at > since))

    def note_held_back_kinds(self) -> None:
        """Record which kinds wait for a limit."""
        for kind in chain(
            self._postponed_by_limit(), self._late_behind_limit(), self._blocked_heads()
        ):
            self._held_back_at[kind] = self._load.now

    def _postponed_by_limit(self) -> Iterator[str]:
        """Yield the kinds of the batches that are kept out of the ready queue for a limit."""
        for row in self._table.rows.values():
            if row.lane is WAITING or row.candidate.waits_for in LIMIT_REASONS:
                yield row.candidate.kind

    def _late_behind_limit(self) -> Iterator[str]:
        """Yield the kinds of the overdue batches whose shared limit is still full."""
        for row in self._table.rows.values():
            limit = row.candidate.limit
            if row.lane is LATE and limit and self._grants.is_closed(limit, self._load.now):
                yield row.candidate.kind

    def _blocked_heads(self) -> Iterator[str]:
        """Yield the kinds that are next in the ready queue, but that a free thread can't start."""
        if self._in_flight.free_threads > 0:
            for head in self._queue.heads():
                if self._rules.verdict(head.kind, head.limit).reason in LIMIT_REASONS:
                    yield head.kind
