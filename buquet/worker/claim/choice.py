"""Which tasks of a batch can be claimed together: those of one handler and one shared limit.

Usually that is all of them. But a producer that lacks the code, such as the command line, puts
tasks with different keys into one batch, and version 0.1 mixed Django functions.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from attrs import define, field

from buquet.client.limit import LimitKey
from buquet.core.calls import DJANGO
from buquet.core.model import Batch, Task, TaskStatus
from buquet.worker.dispatcher import Dispatcher
from buquet.worker.handlers import HandlerRegistry
from buquet.worker.jobs import Candidate, Claim

MIXED_AGAIN = 1.0
"""After how many seconds to come back to a batch with several limits, if all are full."""


@define(eq=False)
class Choice:
    """Chooses in one batch. The worker's own code decides the keys: labels are only hints."""

    _registry: HandlerRegistry
    _dispatcher: Dispatcher
    _limits: dict[tuple[str, int], LimitKey] = field(factory=dict, init=False)
    """By the id and version of a task."""

    def claimable(
        self, batch: Batch, now: datetime, ending: Sequence[Claim]
    ) -> tuple[list[Task], LimitKey | None]:
        """Return due tasks and their shared limit. This may run user code.

        Raises:
            StoreError: if a key is in a large input, which can't be read.
        """
        registry = self._registry
        tasks = [task for task in batch.active if task.is_available_at(now)]
        if tasks and batch.task_type.startswith(DJANGO):
            registry.find(tasks[0].kind)  # it may be an alias of a paused function
            tasks = [task for task in tasks if not registry.is_paused(task.kind)]
            tasks = [task for task in tasks if task.kind == tasks[0].kind]
        handler = registry.find(tasks[0].kind) if tasks else None
        if handler is None or handler.limit is None or registry.is_paused(batch.task_type):
            return tasks, None
        for task in batch.active:
            if task.status is TaskStatus.PENDING and (task.id, task.version) not in self._limits:
                self._limits[task.id, task.version] = registry.limit_key(task, handler.limit)
        by_key: dict[LimitKey, list[Task]] = {}
        for task in tasks:
            by_key.setdefault(self._limits[task.id, task.version], []).append(task)
        freed = {claim.limit for claim in ending}
        best = min(by_key, key=lambda each: (each.key not in freed, self._is_full(each)))
        return by_key[best], best

    def describe(self, candidate: Candidate, batch: Batch, now: datetime) -> None:
        """Tell a candidate which limit it waits for, as far as `claimable` has found out."""
        if not self._limits:
            return
        pending = [task for task in batch.active if task.status is TaskStatus.PENDING]
        found = [(task, self._limits.get((task.id, task.version))) for task in pending]
        limits = {limit for _, limit in found}
        if len(limits) == 1 and (only := limits.pop()):
            candidate.limit = only.key
        elif limits:
            candidate.limit, candidate.needs_thread = "", True
            due = {limit for task, limit in found if task.is_available_at(now)}
            if due and all(limit and self._is_full(limit) for limit in due):
                keys = sorted(limit.key for limit in due if limit)
                candidate.limit = next(filter(self._dispatcher.has_starts, keys), "")
                if not candidate.limit:
                    candidate.not_before = max(candidate.not_before, now.timestamp() + MIXED_AGAIN)

    def _is_full(self, limit: LimitKey) -> bool:
        return self._dispatcher.is_full(limit.key)
