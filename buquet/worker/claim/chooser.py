"""Finds the tasks of a batch that can be claimed together: they share a handler and a limit key.

Usually all tasks of a batch qualify. But a producer without the handler's code, such as the command
line, puts tasks with different keys into one batch, and batches from version 0.1 may mix Django
functions.
"""

import math
from collections.abc import Sequence
from datetime import datetime
from operator import attrgetter

from attrs import define, field

from buquet.core.calls import DJANGO_PREFIX
from buquet.core.model import Batch, Task, TaskStatus
from buquet.handlers.limit import LimitKey
from buquet.worker.dispatcher import Dispatcher
from buquet.worker.handlers import HandlerRegistry
from buquet.worker.jobs import Claim
from buquet.worker.messages import Candidate, WaitReason, recovered_among
from buquet.worker.scheduler import Scheduler

MIXED_BATCH_REREAD_SECONDS = 1.0
"""How soon a batch with several limit keys is read again, while one of the keys is full."""

_deadline = attrgetter("expires_at")
_lost_count = attrgetter("lost_count")


@define(eq=False)
class TaskChooser:
    """Chooses which tasks of one batch to claim together.

    It computes each task's limit key with the worker's own handler. The limit key that the batch's
    index entry shows is only a hint.
    """

    _registry: HandlerRegistry
    _dispatcher: Dispatcher
    _limit_key_by_task_version: dict[tuple[str, int], LimitKey] = field(factory=dict, init=False)
    """The limit key of each pending task, by the task's id and version."""

    def claimable(
        self, batch: Batch, now: datetime, ending: Sequence[Claim]
    ) -> tuple[list[Task], LimitKey | None]:
        """Return the due tasks that can be claimed together, and their limit. May run user code.

        Raises:
            StoreError: if a key is in a large input, which can't be read.
        """
        registry = self._registry
        tasks = [task for task in batch.active if task.is_available_at(now)]
        # Leave out the tasks that wait because of crashes, or they might be chosen over the rest.
        has_some_deadlines = any(map(_deadline, tasks)) and not all(map(_deadline, tasks))
        if has_some_deadlines or any(map(_lost_count, tasks)):
            with self._dispatcher.scheduling() as scheduler:
                tasks = list(scheduler.startable(tasks))
        if tasks and batch.task_type.startswith(DJANGO_PREFIX):
            # Import the function first. The task may name it by an alias, and a pause of the
            # function applies only once its handler is known.
            registry.find(tasks[0].kind)
            with self._dispatcher.scheduling() as scheduler:
                tasks = [task for task in tasks if not _is_paused(scheduler, task)]
            tasks = [task for task in tasks if task.kind == tasks[0].kind]
        handler = registry.find(tasks[0].kind) if tasks else None
        if handler is None or handler.limit is None:
            return tasks, None
        for task in batch.active:
            version = task.id, task.version
            if task.status is TaskStatus.PENDING and version not in self._limit_key_by_task_version:
                self._limit_key_by_task_version[version] = registry.limit_key(task, handler.limit)
        return self._choose_limit_key(tasks, ending)

    def _choose_limit_key(
        self, tasks: Sequence[Task], ending: Sequence[Claim]
    ) -> tuple[list[Task], LimitKey]:
        """Choose one limit key, and return its tasks and the key.

        The first choice is a key whose slot is freed by `ending`, the claims that the same write
        ends. The second choice is a key that has room.
        """
        by_key: dict[LimitKey, list[Task]] = {}
        for task in tasks:
            limit = self._limit_key_by_task_version[task.id, task.version]
            by_key.setdefault(limit, []).append(task)
        freed = {claim.limit for claim in ending}
        kind = tasks[0].kind
        with self._dispatcher.scheduling() as scheduler:
            full = {limit for limit in by_key if scheduler.verdict(kind, limit.key).reason}
        best = min(by_key, key=lambda limit: (limit.key not in freed, limit in full))
        return by_key[best], best

    def with_pending_task_details(
        self, scheduler: Scheduler, candidate: Candidate, batch: Batch
    ) -> Candidate:
        """Return `candidate`, updated from the batch's pending tasks that are not paused.

        They determine its kind, its limit key, and when the batch is next worth a read.
        """
        now = candidate.modified
        pending = [task for task in batch.active if task.status is TaskStatus.PENDING]
        pending = [task for task in pending if not _is_paused(scheduler, task)]
        if not pending:
            return candidate
        available = [task for task in pending if task.is_available_at(now)]
        due = scheduler.startable(available)
        if available and not due:
            candidate = _postponed_for_crashes(scheduler, candidate, pending)
        next_tasks = recovered_among(due) or due
        needs_free_thread = bool(due) and all(map(scheduler.needs_free_thread, next_tasks))
        candidate = candidate._replace(kind=pending[0].kind, needs_free_thread=needs_free_thread)
        if not self._limit_key_by_task_version:
            return candidate
        limits = {self._limit_key_by_task_version.get((task.id, task.version)) for task in pending}
        if len(limits) == 1:
            [limit] = limits
            return candidate._replace(limit=limit.key) if limit else candidate
        candidate = candidate._replace(limit="", needs_free_thread=True)
        verdicts = [scheduler.verdict(task.kind, self.limit_key_of(task)) for task in due]
        if not verdicts or not all(each.reason for each in verdicts):
            return candidate
        soonest = min(verdicts, key=lambda each: each.until)
        until = min(soonest.until, candidate.deadline)
        if len(due) < len(batch.active) or any(each.until == math.inf for each in verdicts):
            until = min(until, now.timestamp() + MIXED_BATCH_REREAD_SECONDS)
        return candidate._replace(
            not_before=max(candidate.not_before, until), waits_for=soonest.reason
        )

    def limit_key_of(self, task: Task) -> str:
        """Return the limit key of a task, if `claimable` has found one."""
        limit = self._limit_key_by_task_version.get((task.id, task.version))
        return limit.key if limit else ""


def _postponed_for_crashes(
    scheduler: Scheduler, candidate: Candidate, pending: Sequence[Task]
) -> Candidate:
    """Postpone a batch whose due tasks all have to wait because of crashes.

    Otherwise, idle threads would read the batch over and over without claiming anything.
    """
    now = candidate.modified
    until = candidate.deadline
    for task in pending:
        if task.is_available_at(now):
            until = min(until, now.timestamp() + scheduler.postpone(task))
        else:
            until = min(until, task.available_at.timestamp())
    return candidate._replace(
        not_before=max(candidate.not_before, until),
        waits_for=WaitReason.NOT_CLAIMING,
        # In an ordinary lane, a suspect would be held back along with the tasks that wait for it.
        is_recovered=any(map(_lost_count, pending)),
    )


def _is_paused(scheduler: Scheduler, task: Task) -> bool:
    return scheduler.verdict(task.kind).reason is WaitReason.PAUSED
