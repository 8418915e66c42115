"""The rules for lapsed leases.

`outage`: whoever may have met an outage gives lapsed workers time to come back.
`recovery`: that time ends, however many heartbeats are late.
"""

from collections import defaultdict
from collections.abc import Iterator
from datetime import datetime, timedelta

from attrs import define, field

from buquet import Task, TaskStatus
from buquet.core import keys
from buquet.core.records import WorkerRecord
from tests.simulation.plan import Actor, Plan
from tests.simulation.witness import BELIEVED, UNSURE, Rules, Violation, Witness, revisions

SWEEPER_WAITS = timedelta(seconds=15)

MIN_BEATS_SINCE_LAPSE = 3
"""After how many of its own heartbeats a late worker may take a lapsed peer for dead. The worker
counts one more, which may have arrived before the lapse and been answered after it."""

MAX_BEATS_SINCE_LAPSE = 14
"""By when it must have done so. This allows for its last extension, and for the next sweep."""


@define(eq=False)
class OutageRules(Rules):
    """Judges each recovery by the heartbeats that have reached the store."""

    _server: Witness
    _plan: Plan
    _heartbeats: dict[str, list[tuple[datetime, WorkerRecord]]] = field(
        factory=lambda: defaultdict(list)
    )
    """The records of each worker, with the times of their arrival."""

    def see_heartbeat(self, record: WorkerRecord) -> None:
        self._heartbeats[record.id].append((self._server.now(), record))
        if not (self._plan.checks_recovery and self._plan.actor(record.id) in self._plan.workers):
            return
        for task in self._server.tasks():
            if task.status is TaskStatus.RUNNING:
                beats = self._count_beats(record.id, since=self._server.due(task))
                if beats > MAX_BEATS_SINCE_LAPSE:
                    raise Violation(f"recovery: {record.id} leaves {task.id} with a dead worker")

    def see_task(self, old: Task | None, new: Task) -> None:
        for revision in revisions(old, new):
            if revision.event == "recovered":
                self._check_recovery(old, self._plan.actor(revision.by), revision.at)

    def _check_recovery(self, task: Task, actor: Actor, at: datetime) -> None:
        if self._server.knows_of_death(actor.name, task.worker_id):
            return
        # The closer only drains, and a drain extends no lease.
        if actor in self._plan.workers and self._has_just_lapsed(actor.name, at):
            beats = self._count_beats(actor.name, since=self._lapsed_at(task, at) - UNSURE)
            if beats < MIN_BEATS_SINCE_LAPSE:
                raise Violation(f"outage: {actor.name} was away itself, and has taken {task.id}")
        if actor.is_command and not self._has_lapsed_by(task.worker_id, at - SWEEPER_WAITS):
            raise Violation(f"outage: {actor.name} has taken {task.id} at first sight")

    def _count_beats(self, worker_id: str, *, since: datetime) -> int:
        return sum(arrived_at > since for arrived_at, _ in self._heartbeats[worker_id])

    def _lapsed_at(self, task: Task, at: datetime) -> datetime:
        """Return the earliest end of a task's lease that another worker may believe at a time."""
        if self._server.get(keys.worker_key(task.worker_id)) is None:
            return task.lease_expires_at
        return min(
            record.lease_expires_at
            for record, renewed_at in self._leases(task.worker_id)
            if renewed_at > at - BELIEVED
        )

    def _leases(self, worker_id: str) -> Iterator[tuple[WorkerRecord, datetime]]:
        """Yield each record of a worker, with the arrival of the next one, or else the present."""
        arrivals, records = zip(*self._heartbeats[worker_id], strict=True)
        return zip(records, [*arrivals[1:], self._server.now()], strict=True)

    def _has_just_lapsed(self, worker_id: str, at: datetime) -> bool:
        for record, renewed_at in self._leases(worker_id):
            half_lease = (record.lease_expires_at - record.heartbeat_at) / 2
            # Until then, it may act on a lapse that it saw while its own heartbeat was on time.
            away_since = record.lease_expires_at - half_lease + BELIEVED
            if away_since < min(at, renewed_at) and at < renewed_at + half_lease - UNSURE:
                return True
        return False

    def _has_lapsed_by(self, worker_id: str, at: datetime) -> bool:
        """Return whether a worker can have seemed dead by a time."""
        return any(
            record.lease_expires_at - UNSURE < min(at, renewed_at)
            for record, renewed_at in self._leases(worker_id)
        )
