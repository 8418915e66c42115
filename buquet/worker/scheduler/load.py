"""The time, and what a worker's threads are doing. All layers of the scheduler read it."""

from __future__ import annotations

import math
from collections.abc import Collection

from attrs import define, field

from buquet.worker.jobs import Claim
from buquet.worker.messages import Candidate


@define(eq=False)
class Load:
    """A worker's threads, and the work that is on its way to them."""

    threads: int
    now: float
    """The store's time, in epoch seconds."""
    monotonic: float = field(default=0.0, init=False)
    """The monotonic time, for waits that must not change when the store's clock is set."""
    claims: Collection[Claim] = field(default=(), init=False)
    """The claims that run on a thread, or wait for one."""
    may_claim: bool = field(default=False, init=False)
    """Whether the worker's lease and state allow more claims."""
    patience: float = field(default=math.inf, init=False)
    """For how many seconds a burst would wait for a rate."""
    idle_threads: int = field(default=0, init=False)
    """The threads that wait for a task, or soon will."""
    unstarted_tasks: int = field(default=0, init=False)
    """The tasks that are claimed for those threads."""
    reserved_tasks: int = field(default=0, init=False)
    """The tasks that are being claimed."""
    batches_being_read: dict[str, Candidate] = field(factory=dict, init=False)
    """By the keys of their entries."""

    @property
    def free_threads(self) -> int:
        """How many idle threads have no task on its way. Prefetch makes this negative."""
        return self.idle_threads - self.unstarted_tasks - self.reserved_tasks

    @property
    def has_tasks_to_start(self) -> bool:
        """Whether any task is claimed or being claimed, and has no thread yet."""
        return self.unstarted_tasks + self.reserved_tasks > 0

    def update(
        self,
        now: float,
        monotonic: float,
        claims: Collection[Claim],
        idle_threads: int,
        unstarted_tasks: int,
        *,
        may_claim: bool,
        patience: float,
    ) -> None:
        """Set the time, and the dispatcher's claims and counts."""
        self.now = now
        self.monotonic = monotonic
        self.claims = claims
        self.may_claim = may_claim
        self.patience = patience
        self.idle_threads = idle_threads
        self.unstarted_tasks = unstarted_tasks

    def count_reserved(self, tasks: int) -> None:
        """Count tasks while their claims are written. A negative count ends that."""
        self.reserved_tasks += tasks

    def begin_read(self, candidate: Candidate) -> None:
        """Count a batch as being read."""
        self.batches_being_read[candidate.entry.key] = candidate

    def end_read(self, key: str) -> None:
        """Stop counting a batch as being read."""
        self.batches_being_read.pop(key, None)
