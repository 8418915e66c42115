"""The values that a worker's parts exchange: lease, claim, outcome, candidate."""

from __future__ import annotations

import math
from collections.abc import Sequence
from datetime import datetime, timedelta

from attrs import Factory, define, field, frozen

from buquet.core import index, transitions
from buquet.core.batch import AttemptError
from buquet.core.calls import kind_of
from buquet.core.keys import Entry
from buquet.core.model import Batch, Task, TaskStatus
from buquet.core.records import Progress
from buquet.core.transitions import Transition
from buquet.ledger.reader import ListedEntry, Loaded

WAITS_AT_MOST = 5.0
"""How many seconds a prefetched task waits for a thread before it is released to other workers."""

LaneKey = tuple[int, int, str] | tuple[()]
"""The priority, class of time to live and limit of a lane; empty for what can only expire."""


@define
class Lease:
    """How long a worker's claims last. One lease covers them all, and heartbeats renew it."""

    span: timedelta
    expires_at: datetime
    lapses: int = 0
    """How often it was renewed too late."""

    def allows_claims(self, now: datetime) -> bool:
        """Return whether enough of it is left for a new claim: at least half."""
        return self.expires_at - now >= self.span / 2

    def has_lapsed(self, now: datetime) -> bool:
        """Return whether others may take over the worker's tasks."""
        return now >= self.expires_at


@define(eq=False)
class Claim:
    """A claimed task. It is waiting for a thread, or has one."""

    task: Task
    claimed_at: float
    """In local monotonic seconds."""
    cancel_requested: bool = False
    lease_lost: bool = False
    progress: Progress | None = None
    """The last progress that its handler has reported."""
    kind: str = Factory(lambda self: self.task.kind, takes_self=True)
    """As at the claim. A task of version 0.1 shows its function only once its input is read."""
    limit: str = ""
    """The key of the shared limit that it counts against."""

    @property
    def patience(self) -> float:
        """How many seconds it may wait for a thread. Others must have time to meet its deadline."""
        if self.task.expires_at is None:
            return WAITS_AT_MOST
        left = (self.task.expires_at - self.task.updated_at).total_seconds()
        return min(max(left / 8, 0.5), WAITS_AT_MOST)


def must_be_alone(task: Task) -> bool:
    """Return whether a task must run alone, since two workers have died with it."""
    return task.lost_count > 1


@frozen
class Outcome:
    """How an attempt ended: the transition that its task will make."""

    claim: Claim
    transition: Transition
    wake: bool = False
    """Whether pollers must read the batch at once."""
    is_refused: bool = False
    """Whether it replaces a result that the store has refused."""
    error: AttemptError | None = None


def released(claim: Claim) -> Outcome:
    """Return the outcome for releasing a claim, so that others may run its task at once."""
    return Outcome(claim, transitions.release, wake=True)


@define(eq=False)
class Candidate:
    """What a worker knows of a batch that has something to do. Times are in epoch seconds."""

    entry: Entry
    modified: datetime
    """When its entry was written, or its batch was read."""
    due: float
    deadline: float
    count: int
    not_before: float
    """When its batch is next worth a read."""
    kind: str
    """That of its next task."""
    limit: str
    """The key of that task's shared limit, as far as is known."""
    polled_at: float = 0.0
    """When a poll found it."""
    is_unread: bool = True
    loaded: Loaded | None = None
    is_own: bool = False
    """Whether this process has submitted or read it, which puts it into this worker's share."""
    is_taken: bool = False
    """Whether all its tasks are claimed."""
    contended_until: float = 0.0
    """Until when another worker counts as working through it."""
    needs_thread: bool = False
    """Whether its tasks are claimed only for free threads."""
    lane: LaneKey = field(default=(), init=False)
    in_line: bool = field(default=False, init=False)

    @classmethod
    def listed(cls, entry: Entry, modified: datetime) -> Candidate:
        """Make a candidate of an entry alone."""
        deadline, due = math.inf if entry.expires is None else entry.expires, entry.due
        kind = kind_of(entry.task_type, entry.function)
        return cls(entry, modified, due, deadline, max(entry.count, 1), due, kind, entry.limit)

    @classmethod
    def of(cls, batch: Batch, now: datetime) -> Candidate:
        """Make a candidate of the pending tasks of a batch."""
        entry = index.entry_of(batch)
        pending = [task for task in batch.active if task.status is TaskStatus.PENDING]
        dues = [task.available_at for task in pending]
        deadlines = [task.expires_at for task in pending if task.expires_at]
        due = max(min(dues).timestamp(), entry.due) if dues else entry.due
        return cls(
            entry,
            now,
            due,
            deadline=min(deadlines).timestamp() if deadlines else math.inf,
            count=max(len(pending), 1),
            not_before=due if pending else math.inf,
            kind=pending[0].kind if pending else entry.task_type,
            limit=entry.limit if pending else "",
            is_unread=False,
            is_own=True,
            is_taken=not pending,
        )

    @property
    def is_void(self) -> bool:
        """Whether it has nothing for this worker but tasks to expire."""
        return not self.lane


@frozen
class CallHooks:
    """There are hooks to call."""


@frozen
class Wake:
    """Check the dependencies of a waiting batch."""

    batch_id: str
    failures: frozenset[str] = frozenset()
    """The batches in which one has failed."""
    listed: ListedEntry | None = None
    """Its entry, if this is a recheck."""


@frozen
class GiveBack:
    """Give back what this worker does not use of a shared limit."""

    key: str


Chore = Wake | GiveBack
"""A job that others wait for. If no pool thread is free, the poll loop does it."""


@define
class Reservation:
    """The tasks that a write is about to claim."""

    tasks: Sequence[Task] = ()
    limit: str = ""
    starts: list[float] = field(factory=list)
    lapses: int = 0


Job = Claim | Candidate | Chore | CallHooks
"""A job for a pool thread."""
