"""Counts the writes of a run, for the worker's record and the run's report."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime

from attrs import define, field, frozen

from buquet.client.queue import Queue
from buquet.core.commit import Commit
from buquet.core.model import TaskStatus
from buquet.worker.heartbeat import Heartbeat


@frozen
class RunReport:
    """What a run did, and what it left for later."""

    left: int
    """How many tasks the run has left: those that it retried or rescheduled for later, and those
    that a limit held back when it ended. Always 0 unless the run is a burst or a drain."""
    done: Mapping[str, int] = field(factory=dict)
    """How many tasks it has `completed`, `failed`, `retried` and so on."""
    has_done_enough: bool = field(default=False, repr=False)
    """Whether the run ended because it had begun `max_tasks`: more may be due."""


@define(eq=False)
class RunCounter:
    """Counts the task changes of one run, by observing the commits of its process."""

    _worker_id: str
    _queue: Queue
    _heartbeat: Heartbeat
    _ends_when_idle: bool
    postponed: dict[str, datetime] = field(factory=dict, init=False)
    """The due time of each task that this run has postponed, by id. Only a burst or a drain keeps
    these: a long-running worker does not hear when peers finish the tasks."""

    def observe(self, commit: Commit) -> None:
        """Count the task changes in a commit that this worker has made."""
        own = [each.event for _, each in commit.revisions if each.by == self._worker_id]
        # Unlike +=, this misses none if another thread counts at the same time.
        self._heartbeat.counters.update(own)
        for task, revision in commit.revisions:
            if revision.by == self._worker_id:
                self._heartbeat.count_end(task, revision)
                if self._ends_when_idle and task.available_at > commit.at:
                    self.postponed[task.id] = task.available_at
            elif revision.status.is_final and self._counts_writes_of(revision.by):
                self._heartbeat.count_end(task, revision)
            if task.status is not TaskStatus.PENDING:
                self.postponed.pop(task.id, None)

    def _counts_writes_of(self, author: str) -> bool:
        """Return whether this worker counts the tasks that `author` has ended.

        It does if `author` is not a running worker of this process, as with a sweeper or an
        operator. Only the first running worker counts them, so that none is counted twice.
        """
        running = list(self._queue.reporter.running)
        return author not in running and running[:1] == [self._worker_id]
