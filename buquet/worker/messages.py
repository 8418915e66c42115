"""The immutable values that go into the scheduler and come out. Times are in epoch seconds."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from datetime import datetime
from enum import Enum, auto
from typing import NamedTuple, Protocol

from buquet.client.order import Place
from buquet.core import index
from buquet.core.calls import kind_of
from buquet.core.keys import Entry
from buquet.core.model import Batch, Task, TaskStatus
from buquet.core.slots import LimitRecord
from buquet.handlers.limit import Limit
from buquet.ledger.reader import Loaded

REREAD_SECONDS = 5.0
"""After how many seconds to read an object again if a read has come to nothing."""


class Reason(Enum):
    """Why a task that is due may not start."""

    DEPENDENCIES = auto()
    PAUSED = auto()
    NO_HANDLER = auto()
    SHARED_RATE = auto()
    SHARED_CONCURRENCY = auto()
    LOCAL_LIMIT = auto()
    NOT_CLAIMING = auto()
    """The worker is stopping, its lease is running out, or a task has to run alone."""


class Verdict(NamedTuple):
    """Whether a task may start. It may if there is no reason against it."""

    reason: Reason | None = None
    until: float = math.inf
    """When the reason ends or is checked again. Infinite if that takes an event, not time."""
    is_lasting: bool = False
    """Whether the wait is long enough to take the task out of the ready queue."""
    room: float = 0
    """How many tasks of the kind may be claimed before the store is asked about a shared limit."""


class Candidate(NamedTuple):
    """What a worker knows of a batch that has something to do."""

    entry: Entry
    modified: datetime
    """When the entry was written, or the batch was read."""
    due: float
    deadline: float
    tasks: int
    not_before: float
    """When the batch is next worth a read."""
    kind: str
    """The kind of the batch's next task."""
    limit: str
    """The key of that task's shared limit, as far as is known."""
    polled_at: float = 0.0
    """When the poll began that found the entry."""
    is_unread: bool = True
    loaded: Loaded | None = None
    is_own: bool = False
    """Whether this process has submitted or read the batch. Then it is in this worker's share."""
    is_taken: bool = False
    """Whether all tasks of the batch are claimed."""
    contended_until: float = 0.0
    """Until when the batch is left to another worker that has claimed in it."""
    needs_free_thread: bool = False
    """Whether the tasks are claimed only for free threads, and never prefetched."""
    was_dropped: bool = False
    """Whether the entry has been found stale before, and is still listed."""
    waits_for: Reason | None = None
    """The reason to wait until `not_before`, if the tasks have several limit keys and all are
    full."""

    @classmethod
    def listed(cls, entry: Entry, modified: datetime, polled_at: float = 0.0) -> Candidate:
        """Make a candidate of an entry alone."""
        deadline, due = math.inf if entry.expires is None else entry.expires, entry.due
        kind, tasks = kind_of(entry.task_type, entry.function), max(entry.count, 1)
        return cls(entry, modified, due, deadline, tasks, due, kind, entry.limit, polled_at)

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
            tasks=max(len(pending), 1),
            not_before=due if pending else math.inf,
            kind=pending[0].kind if pending else entry.task_type,
            limit=entry.limit if pending else "",
            is_unread=False,
            is_own=True,
            is_taken=not pending,
        )


class DrainOrder(Protocol):
    """The exact order of a drain, which takes the place of the order of a worker."""

    def place_of(self, task: Task) -> Place:
        """Return the place of a pending task."""

    def place_of_batch(self, candidate: Candidate) -> Place:
        """Return the place of a batch's next task; for an unread batch, the earliest possible."""

    def may_claim_next(self, batch: Batch, *, with_result: bool) -> bool:
        """Return whether the write of a batch may claim its next task."""

    def note_due_times(self, ready: Iterable[str]) -> None:
        """Note when the entries are due whose keys a scan has listed in `ready`."""


class Reservation(NamedTuple):
    """The tasks that a write is about to claim, with their slots and starts of a shared limit."""

    tasks: Sequence[Task] = ()
    entry_key: str = ""
    limit: str = ""
    starts: Sequence[float] = ()
    lapses: int = 0
    is_limited: bool = False
    """Whether the tasks have a shared limit, or a limit per process."""


class ScanKind(Enum):
    """The ways to list the index. One scan of each kind may be under way."""

    LOOK_BACK = auto()
    """From the very start, where a suspended process may have written. It may be slow, or fail."""
    REVIEW = auto()
    """From the watermark, for entries whose write took longer than polls overlap."""
    REFILL = auto()
    """From where a lane was cut off."""
    POLL = auto()


class PageRequest(NamedTuple):
    """The next page of a scan."""

    after: str
    limit: int


class PageResult(NamedTuple):
    """The scheduler's response to one page of a scan."""

    next_page: PageRequest | None
    """None at the end of the scan."""
    unhandled_types: set[str]
    """The types that are due in the page, and have no handler."""
    next_deadline_in: float


class Backlog(NamedTuple):
    """The work that a worker knows of."""

    due: int
    """About how many tasks are due that the worker could run, limits aside."""
    is_listing: bool
    """Whether a scan under way may find more."""
    needs_refill: bool
    next_start_in: float
    """In how many seconds a shared rate may let a due task start."""


class SchedulerStatus(NamedTuple):
    """The fields of a worker's record that its scheduler knows."""

    limits: tuple[str, ...]
    held_back: tuple[str, ...]
    unrung_at: float


class PollPlan(NamedTuple):
    """The poll loop's next steps, and when to plan again."""

    read_roster: bool
    scans: tuple[ScanKind, ...]
    wake_at: float
    read_doorbell_at: float
    watch_every: float
    """How often to read the store's revision until `wake_at`."""


class LimitRequest(NamedTuple):
    """A request to check a shared limit, or to take or give back its slots and starts."""

    key: str
    limit: Limit | None = None
    """None to give back unused slots and starts."""
    kind: str = ""
    tasks: int = 0
    """How many tasks of a batch need room; 0 only checks whether the limit has room."""
    value: str = ""


class LimitWrite(NamedTuple):
    """A new state of a shared limit's object, with the slots and starts that it grants."""

    record: LimitRecord
    slots: int | None
    starts: Sequence[float]
    begun: float
    lapses: int
