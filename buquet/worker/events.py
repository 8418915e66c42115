"""What a run tells of its writes: to hooks, the log, its record and its report."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from datetime import datetime
from functools import partial

from attrs import define, field, frozen

from buquet.client.hooks import Hook, about
from buquet.client.queue import Queue
from buquet.core.batch import Commit
from buquet.core.model import Task, TaskStatus
from buquet.worker.execute.context import Middleware
from buquet.worker.heartbeat import Heartbeat

logger = logging.getLogger("buquet.worker.run")  # users filter their logs by this name


@frozen
class RunReport:
    """What a run did, and what it left for later."""

    left: int
    """How many tasks are due later because this run retried or rescheduled them, or were held back
    by a limit when it ended. Always 0 for a run without an end of its own."""
    done: Mapping[str, int] = field(factory=dict)
    """How many tasks it has `completed`, `failed`, `retried` and so on."""
    has_done_enough: bool = field(default=False, repr=False)
    """Whether it ended because it had begun `max_tasks`: more may be due."""


@define
class WorkerHooks:
    """The hooks of a worker, by event."""

    startup: list[Hook] = field(factory=list)
    shutdown: list[Hook] = field(factory=list)
    start: list[Hook] = field(factory=list)
    success: list[Hook] = field(factory=list)
    retry: list[Hook] = field(factory=list)
    failed: list[Hook] = field(factory=list)
    error: list[Hook] = field(factory=list)
    middleware: list[Middleware] = field(factory=list)

    def after(self, event: str) -> list[Hook]:
        """Return the hooks for a change that the worker has written."""
        found = {"completed": self.success, "retried": self.retry, "failed": self.failed}
        return found.get(event, [])


@define(eq=False)
class Events:
    """Observes the commits of one run."""

    _worker_id: str
    _queue: Queue
    _hooks: WorkerHooks
    _heartbeat: Heartbeat
    _has_end: bool
    later: dict[str, datetime] = field(factory=dict, init=False)
    """When the tasks are due that this run has postponed, by id. Kept only if the run has an end:
    otherwise they would pile up, since this process does not hear of those that others finish."""

    def observe(self, commit: Commit) -> None:
        """Count what this worker has written, and queue calls to its hooks."""
        own = [each.event for _, each in commit.revisions if each.by == self._worker_id]
        # Unlike +=, this misses none if another thread counts at the same time.
        self._heartbeat.counters.update(own)
        for task, revision in commit.revisions:
            if revision.by == self._worker_id or revision.event == "expired":
                self._heartbeat.count_end(task, revision)  # including what its sweeper has expired
            if revision.by == self._worker_id:
                self._queue.hooks.collect(self._hooks.after(revision.event), task)
                if task.status.is_final and logger.isEnabledFor(logging.INFO):
                    log = _log_end if task.worker_id == self._worker_id else _log_loss
                    self._queue.hooks.call_later([partial(log, task)])
                if self._has_end and task.available_at > commit.at:
                    self.later[task.id] = task.available_at
            if task.status is not TaskStatus.PENDING:
                self.later.pop(task.id, None)


def _log_end(task: Task) -> None:
    if task.started_at is not None and task.ended_at is not None:
        seconds = (task.ended_at - task.started_at).total_seconds()
        told = (task.id, task.name, task.status, seconds)
        logger.info("Task %s (%s) %s after %.3f s.", *told, extra=about(task))


def _log_loss(task: Task) -> None:
    """Log the end of a task that another worker had: its duration is unknown."""
    if task.status is TaskStatus.FAILED:
        logger.error("Task %s (%s) failed permanently: %s", task.id, task.name, task.last_error)
