"""The time, and what a worker's threads are doing. All layers of the scheduler read it."""

from __future__ import annotations

from attrs import define, field

from buquet.worker.messages import Candidate


@define(eq=False)
class Load:
    """A worker's threads, and the work that is on its way to them."""

    threads: int
    now: float
    idle_threads: int = 0
    """The threads that wait for a task, or soon will."""
    unstarted_tasks: int = 0
    """The tasks that are claimed for those threads."""
    reserved_tasks: int = 0
    """The tasks that are being claimed."""
    batches_being_read: dict[str, Candidate] = field(factory=dict)
    """By the keys of their entries."""

    @property
    def free_threads(self) -> int:
        """How many idle threads have no task on its way. Prefetch makes this negative."""
        return self.idle_threads - self.unstarted_tasks - self.reserved_tasks

    @property
    def has_tasks_to_start(self) -> bool:
        """Whether any task is claimed or being claimed, and has no thread yet."""
        return self.unstarted_tasks + self.reserved_tasks > 0
