"""Reads and describes tasks, with the facts that every kind of task has."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from functools import cache, cached_property, lru_cache
from itertools import islice
from typing import Any

from attrs import define, evolve

from buquet.client.query.description import (
    UNREAD,
    Badge,
    Description,
    Failure,
    Line,
    Link,
    Listing,
    Payload,
    Related,
    Section,
)
from buquet.client.query.inspector import Inspector
from buquet.client.query.listing import CACHED_BATCHES
from buquet.client.query.stats import LateCount
from buquet.core import keys, records, texts, timing
from buquet.core.backlog import is_late
from buquet.core.calls import describe_type, shown_input
from buquet.core.model import Task, TaskStatus
from buquet.core.records import Pause, Progress, WorkerRecord
from buquet.core.times import fields_as_json, format_duration
from buquet.core.transitions import RESUBMITTED_FROM_KEY, copy_id_of

MAX_DEPENDENTS_SHOWN = 20

_TIME_FIELDS = (
    "created_at",
    "scheduled_for",
    "available_at",
    "started_at",
    "completed_at",
    "cancelled_at",
    "expires_at",
    "expired_at",
    "lease_expires_at",
)


@define(slots=False)
class Describer:
    """Describes the tasks of one command or page, which share its reads.

    Args:
        read_workers: returns the records of all workers.
        learn_queue_names: is called if a pause may apply to a task whose queue is unknown.
    """

    inspector: Inspector
    _read_workers: Callable[[], Iterable[WorkerRecord]]
    _learn_queue_names: Callable[[], object] = lambda: None

    def __attrs_post_init__(self) -> None:
        self._batch = lru_cache(CACHED_BATCHES)(self.inspector.batch)
        self._worker = cache(self.inspector.worker)

    @cached_property
    def _live_workers(self) -> Sequence[WorkerRecord]:
        now = self.inspector.ledger.now()
        return [each for each in self._read_workers() if not each.is_lapsed_at(now)]

    @cached_property
    def _paused(self) -> Mapping[str, Pause]:
        return self.inspector.ledger.control.read().paused

    def stored_task(self, task_id: str) -> Task | None:
        """Read a task, if the store has one with this id."""
        batch = self._batch(keys.batch_id_of_task(task_id)) if keys.is_task_id(task_id) else None
        return batch.task(task_id) if batch else None

    def describe(self, task: Task, shown: Task) -> Description:
        """Describe a task. `shown` is that task with only those payloads that should be shown."""
        now = self._now(task)
        is_pending = task.status is TaskStatus.PENDING
        task = self._with_current_lease(task)
        notices = []
        if task.is_lease_expired_at(now):
            notices.append("Its worker's lease expired. Another worker will take over the task.")
        if is_pending and not any(task.task_type in each.task_types for each in self._live_workers):
            notices.append(f"No running worker has a handler for {describe_type(task.task_type)}.")
        late = LateCount()
        if is_late(task, now, {}):
            late = LateCount(1, has_workers=bool(self._live_workers))
        has_output = task.status is TaskStatus.COMPLETED or shown.output is not None
        error = task.last_error
        return Description(
            title=task.name,
            fields=self._fields(task, now),
            sections={
                "last_error": None if error is None else Failure(error, task.last_traceback),
                "input": "forgotten" if task.is_input_forgotten else _payload(shown, "input"),
                "output": _payload(shown, "output")
                if has_output or "output" in task.apart
                else None,
                "dependencies": self.inspector.tree(task),
                "needed_by": self._dependents(task),
            },
            notices=notices,
            pauses=self._pauses(task) if is_pending else (),
            pause_ends=records.pause_ends(self._paused) if is_pending else {},
            late=late,
        )

    def as_json(self, task: Task) -> dict[str, Any]:
        """Return a task as JSON values, with what it waits for and its progress."""
        progress = self._current_progress(task)
        awaited = self._awaited(task)
        waits_for = awaited.id if isinstance(awaited, Related) else awaited
        return {
            "id": task.id,  # these three go above a long input
            "status": task.status,
            **({"waits_for": waits_for} if waits_for else {}),
            **self._with_current_lease(task).to_dict(),
            "progress": fields_as_json(progress) if progress else None,
            "dependencies": _tree_as_json(self.inspector.tree(task)),
        }

    def _fields(self, task: Task, now: datetime) -> dict[str, Any]:
        times = {name: getattr(task, name) for name in _TIME_FIELDS}
        if task.available_at == task.created_at:
            del times["available_at"]
        ran = timing.ran(task, now)
        copy_id = copy_id_of(task)
        original_id = task.history[0].details.get(RESUBMITTED_FROM_KEY) if task.history else None
        return {
            "id": task.id,
            "status": Badge(task.status),
            "waits_for": self._awaited(task),
            "resubmitted_as": Related(copy_id) if copy_id else None,
            "copy_of": Related(str(original_id)) if original_id else None,
            "progress": self._current_progress(task) or task.last_progress,
            "type": _link("type", task.declared_type),
            "name": _link("type", task.name) if task.name != task.declared_type else None,
            "queue_name": _link("queue", task.queue_name),
            "order_key": _link("order_key", task.order_key),
            **times,
            "ran": None if ran is None else format_duration(ran),
            "attempt": texts.attempt(task.attempt, task.max_retries),
            "priority": task.priority,
            "timeout_seconds": task.timeout_seconds,
            "reschedule_count": task.reschedule_count,
            "headers": dict(task.headers),
            "worker": _link("worker", task.worker_id),
            "cancel_requested": "yes" if task.cancel_requested else None,
            "cancelled_by": task.cancelled_by,
            "cancel_reason": task.cancel_reason,
            "expiry_reason": task.expiry_reason,
        }

    def _now(self, task: Task) -> datetime:
        return timing.now_or_last_change(task, self.inspector.ledger.now())

    def _worker_of(self, task: Task) -> WorkerRecord | None:
        is_running = task.status is TaskStatus.RUNNING
        return self._worker(task.worker_id) if is_running and task.worker_id else None

    def _current_progress(self, task: Task) -> Progress | None:
        record = self._worker_of(task)
        return records.progress_of(record, task.id, task.started_at) if record else None

    def _with_current_lease(self, task: Task) -> Task:
        """Heartbeats renew a lease in the worker's record, so the task's own time may be old."""
        record = self._worker_of(task)
        if record is None or task.lease_expires_at is None:
            return task
        return evolve(task, lease_expires_at=max(task.lease_expires_at, record.lease_expires_at))

    def _awaited(self, task: Task) -> Related | str:
        """Return the earlier task that an ordered task waits for, or else describe its limit."""
        blocker = self.inspector.blocker(task)
        return Related(blocker.id, blocker) if blocker else self._blocking_limit(task)

    def _blocking_limit(self, task: Task) -> str:
        now = self._now(task)
        may_start = timing.is_due(task, now) and not task.is_waiting and not task.is_expired_at(now)
        if not may_start or not self._live_workers:
            return ""
        batch = self._batch(task.batch_id)
        limit = self.inspector.limit_of(task, batch, self._live_workers) if batch else None
        if limit is None:
            if any(task.kind in record.held_back for record in self._live_workers):
                return "the limit of its function in each worker (concurrency or rate)"
            return ""
        is_full = sum(limit.holders.values()) >= (limit.concurrency or math.inf)
        return f"the limit {limit.label} ({limit.terms})" if is_full or limit.rate else ""

    def _pauses(self, task: Task) -> list[str]:
        queues = self.inspector.queue_by_type(self._live_workers)
        has_paused_queue = any(name.startswith(records.QUEUE_PAUSE_PREFIX) for name in self._paused)
        if has_paused_queue and not records.queue_of(task.task_type, queues):
            self._learn_queue_names()
            queues = self.inspector.queue_by_type(self._live_workers)
        return records.pauses_that_apply(self._paused, task.task_type, task.name, queues)

    def _dependents(self, task: Task) -> Listing | None:
        batch = self._batch(task.batch_id)
        if not (batch and batch.marks):
            return None
        found = self.inspector.dependents(task.id)
        lines = list(map(Line.of, islice(found, MAX_DEPENDENTS_SHOWN)))
        has_more = next(found, None) is not None
        return Listing(lines=lines, total=len(lines), has_more=has_more) if lines else None


def _link(filter_name: str, value: str | None) -> Link | None:
    return Link(value, {filter_name: value}) if value else None


def _payload(task: Task, name: str) -> Section:
    value = getattr(task, name)
    if value is None and name in task.apart:
        return Payload(UNREAD)
    return Payload(shown_input(value) if name == "input" else value)


def _tree_as_json(listing: Listing | None) -> dict[str, Any] | None:
    if listing is None:
        return None
    tasks = [
        {
            "id": line.id,
            "name": line.task.name if line.task else None,
            "status": line.task.status if line.task else None,
            "dependencies": _tree_as_json(line.dependencies),
        }
        for line in listing.lines
    ]
    counts = {"total": listing.total, "completed": listing.completed, "is_exact": listing.is_exact}
    return {**counts, "tasks": tasks}
