"""Eager mode, for tests: `submit` runs tasks at once, skips delays, and raises their errors."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import count
from typing import NamedTuple, Protocol

from attrs import define, field

from buquet.client.submit import order
from buquet.client.submit.order import TaskSortKey
from buquet.core.commit import AttemptError, Commit
from buquet.core.model import Revision, Task, TaskStatus
from buquet.errors import TaskFailed
from buquet.events.hooks import current_task
from buquet.store import Store

MAX_EAGER_REPEATS = 1000
"""The guard against endless loops in eager mode: how often a task may be retried or rescheduled,
and how often its function may be submitted again by it, its hooks or its descendants."""


class ImmediateModeQueue(Protocol):
    """The methods of `Queue` that immediate and eager mode need."""

    store: Store

    def get(self, task_id: str, /) -> Task:
        """See `Queue.get`."""

    def change_many(self, action: str, ids: Iterable[str], /, *, reason: str = ...) -> object:
        """See `Queue.change_many`."""


class _TrackedTask(NamedTuple):
    queue: ImmediateModeQueue
    own_and_submitter_names: frozenset[str]
    """The names of the task and of the tasks that submitted it, directly or not."""
    repeats: Iterator[int]
    """Counts the submits that repeat one of those names. A repeat shares its submitter's count."""
    is_caused_by_callers_submit: bool
    """Whether the caller's own submit led to this task, directly or through other tasks. It is
    False if an older task, which was already in the queue, led to it."""


@define(eq=False)
class Eager:
    """Tracks the tasks that one loop has submitted to eager queues.

    They run by a virtual clock, *eager time*, which stands still while any task is due and then
    jumps to the next due time. So they run in a worker's order, however long the handlers take.
    """

    is_running_outer_submit: bool = True
    """Whether the task that started last stems from the outermost submit."""
    is_behind: bool = False
    """Whether a task is due by eager time, but not yet by the store's."""
    _now: int = 0  # in epoch microseconds, like the due times
    _tracked: dict[str, _TrackedTask] = field(factory=dict)
    _due: dict[str, int] = field(factory=dict)
    _postponed: dict[str, Task] = field(factory=dict)
    _last_changed_id: str = ""
    _errors: list[BaseException] = field(factory=list)

    def add(self, queue: ImmediateModeQueue, submitted: Sequence[Task]) -> None:
        """Track submitted tasks."""
        # Hooks have no current task. They are called right after the commit that causes them.
        running = current_task.get()
        parent = self._tracked.get(running.id if running else self._last_changed_id)
        names = parent.own_and_submitter_names if parent else frozenset()
        for task in submitted:
            self._now = self._now or order.epoch_micros(task.updated_at)
            is_outer = self.is_running_outer_submit or self._is_caused_by_callers_submit(task)
            repeats = parent.repeats if parent and task.name in names else count()
            self._tracked[task.id] = _TrackedTask(queue, names | {task.name}, repeats, is_outer)
            if task.status is TaskStatus.PENDING and task.id not in self._due:
                self._postpone(task)
            if next(repeats) > MAX_EAGER_REPEATS:
                self._cancel_endless_task(task)

    def observe(self, commit: Commit) -> None:
        """Update the tracked tasks from a commit: note new due times, and errors of failures."""
        for task, revision in commit.revisions:
            if revision.event not in ("created", "replaced"):
                self._last_changed_id = task.id
            if revision.event == "claimed":
                self.is_running_outer_submit = self._is_caused_by_callers_submit(task)
            elif task.id not in self._tracked:
                continue
            elif task.status.is_final:
                self._record_task_end(task, revision, commit.errors.get(task.id))
            elif revision.event == "unblocked":
                self._due[task.id] = max(self._due.get(task.id, 0), self._now)
                self._note_if_postponed(task)
            elif revision.event == "brought forward":
                self._postponed.pop(task.id, None)
                self._due[task.id] = self._now
            elif task.status is TaskStatus.PENDING and revision.event != "options applied":
                self._postpone(task)

    def _record_task_end(self, task: Task, revision: Revision, error: AttemptError | None) -> None:
        self._postponed.pop(task.id, None)
        self._due.pop(task.id, None)
        if self._is_caused_by_callers_submit(task):
            if error and error.is_failure:
                self._errors.append(error.exception)
            elif revision.event == "failed":
                self._errors.append(TaskFailed(task.id, task.last_error or ""))

    def _is_caused_by_callers_submit(self, task: Task) -> bool:
        return task.id in self._tracked and self._tracked[task.id].is_caused_by_callers_submit

    def _postpone(self, task: Task) -> None:
        due = order.epoch_micros(task.available_at)
        if not order.order_of(self._tracked[task.id].queue.store).waits_for_schedule_at(task):
            due += self._now - order.epoch_micros(task.updated_at)
        self._due[task.id] = max(due, self._now)
        self._note_if_postponed(task)

    def _note_if_postponed(self, task: Task) -> None:
        if task.available_at > task.updated_at:
            self._postponed[task.id] = task
            self.is_behind |= self._due[task.id] <= self._now

    def virtual_sort_key(self, sort_key: TaskSortKey, task_id: str = "") -> TaskSortKey:
        """Convert the sort key of a task or a batch from the store's clock to the virtual one."""
        if not self._now:
            return sort_key
        return sort_key._replace(due=self._due.get(task_id, min(sort_key.due, self._now)))

    def is_not_yet_due(self, sort_key: TaskSortKey) -> bool:
        """Return whether the due time in `sort_key` is still ahead of the virtual clock."""
        return 0 < self._now < sort_key.due

    def advance_time(self) -> bool:
        """Advance the virtual clock to the next delayed task. Return whether there was one."""
        if not self._postponed:
            return False
        self._now = max(self._now, min(self._due[each] for each in self._postponed))
        self.bring_delayed_tasks_forward()
        return True

    def bring_delayed_tasks_forward(self) -> None:
        """Apply `run_now` to the delayed tasks that are due on the virtual clock."""
        self.is_behind = False
        for task in [each for each in self._postponed.values() if self._due[each.id] <= self._now]:
            queue = self._tracked[task.id].queue
            if task.retry_count + task.reschedule_count > MAX_EAGER_REPEATS:
                self._cancel_endless_task(task)
            elif not ((task.has_dependencies or task.order_key) and queue.get(task.id).is_waiting):
                queue.change_many("run_now", [task.id])
            self._postponed.pop(task.id, None)

    def _cancel_endless_task(self, task: Task) -> None:
        queue = self._tracked[task.id].queue
        queue.change_many("cancel", [task.id], reason="it repeats for ever in eager mode")
        error = RecursionError(
            f"{task.name} was submitted or put off more than {MAX_EAGER_REPEATS:,} times within "
            "one eager submit, and was cancelled. Give it an end, or test it with immediate=True."
        )
        self._errors.insert(0, error)

    def raise_first_task_error(self) -> None:
        """Raise the last exception of the submit's first failed task, if any.

        If the tasks would never end, raise `RecursionError`.
        """
        if self._errors:
            raise self._errors[0]
