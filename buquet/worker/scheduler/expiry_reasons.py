"""Tells why a task has missed its deadline.

By the time a task expires, the limit that held it back may have room again. So a worker remembers
which kinds have recently waited for a limit, and its record tells the sweeps.
"""

from __future__ import annotations

from datetime import datetime

from attrs import define, evolve, field

from buquet.core import timing
from buquet.core.model import Task
from buquet.core.records import ALL_TASK_TYPES, WorkerRecord
from buquet.worker.messages import LIMIT_REASONS, WaitReason
from buquet.worker.scheduler.backlog.lanes import LATE, WAITING
from buquet.worker.scheduler.backlog.ready_queue import ReadyQueue
from buquet.worker.scheduler.backlog.table import Table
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
        is_unused = limit and not (self._grants.knows(limit) or self._rules.local_limit(task.kind))
        if reason in LIMIT_REASONS:
            held_back_kinds: tuple[str, ...] = (task.kind,)
        elif is_unused:
            # This worker hasn't used the task's limit key. That other keys of the same kind were
            # full doesn't explain why this task is late.
            held_back_kinds = ()
        else:
            held_back_kinds = self.held_back_kinds()
        own_record = evolve(own_record, held_back=held_back_kinds)
        # The roster reads each record once, so only the fields that never change count.
        peers = timing.workers_alive_for(task, self._roster.records.values(), own_record.started_at)
        other_records = (evolve(each, held_back=()) for each in peers)
        records = (own_record, *other_records)
        workers = [evolve(record, lease_expires_at=lease_end) for record in records]
        # The queue of a type without a handler may be paused.
        paused_queues = self._rules.paused_names if reason is WaitReason.NO_HANDLER else ()
        paused_names = [ALL_TASK_TYPES] if reason is WaitReason.PAUSED else paused_queues
        return timing.why_late(task, paused_names, workers)

    def held_back_kinds(self) -> tuple[str, ...]:
        """Return the kinds that have recently waited for a limit."""
        since = self._load.now - REMEMBER_HELD_BACK_SECONDS
        return tuple(sorted(kind for kind, at in self._held_back_at.items() if at > since))

    def note_held_back_kinds(self) -> None:
        """Record which kinds wait for a limit."""
        for row in self._table.rows.values():
            candidate = row.candidate
            limit = candidate.limit
            has_waited = (
                row.lane is LATE and limit and self._grants.is_closed(limit, self._load.now)
            )
            if row.lane is WAITING or candidate.waits_for in LIMIT_REASONS or has_waited:
                self._held_back_at[candidate.kind] = self._load.now
        if self._load.free_threads > 0:
            for head in self._queue.heads():
                if self._rules.verdict(head.kind, head.limit).reason in LIMIT_REASONS:
                    self._held_back_at[head.kind] = self._load.now
