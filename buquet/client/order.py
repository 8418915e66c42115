"""The order in which a drain runs tasks: by priority, then due time, then order of submit.

The store does not record the order of submit. A fake clock gives many submits the same time, and
`submit_many` writes its batches in parallel. So the process remembers the order of its latest
submits, unless their times already show it.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from itertools import count
from typing import Any, ClassVar, NamedTuple, Protocol

from attrs import define, field

from buquet.clock import EPOCH
from buquet.core import keys
from buquet.core.model import Task
from buquet.events.hooks import SubmitScope, submit_scope

MAX_REMEMBERED_BATCHES = 5000
"""For how many batches this process remembers the order of submission. It equals the size of a
worker's table of candidates."""


_submit_serial_numbers = count(1)


class TaskSortKey(NamedTuple):
    """The sort key that decides the order in which a drain runs tasks. The smallest runs next."""

    negated_priority: int
    due: int
    """The due time, in epoch microseconds."""
    serial: int
    """The serial number of the task's submit; 0 if unknown."""
    number: int
    """The task's position among the tasks of its submit call. If that is unknown, the time when the
    task was stored, in epoch microseconds."""


class _NumberedItem(Protocol):
    @property
    def number(self) -> int: ...
    @property
    def options(self) -> Mapping[str, Any]: ...


@define(eq=False)
class Submit:
    """One call that stores tasks, recorded so that a drain can run them in submission order.

    Create it in the caller's thread, since it reads the current loop from a context variable.
    """

    serial: int = field(factory=_submit_serial_numbers.__next__)
    owner: SubmitScope | None = field(factory=submit_scope.get)
    is_ordered_by_clock: bool = False
    """Whether the call stores a single task and uses the real clock. The task's creation time then
    gives its order, which need not be remembered."""
    _first_batch_at: datetime | None = None
    _last_created_at: ClassVar[datetime] = EPOCH
    """The creation time of the last task that relied on the real clock for its order. If the next
    has the same time, a test has frozen that clock."""

    def micros_after_first_batch(self, created_at: datetime) -> int:
        """Return the microseconds from the creation of the call's first batch to `created_at`."""
        self._first_batch_at = self._first_batch_at or created_at
        return epoch_micros(created_at) - epoch_micros(self._first_batch_at)

    def remember_batch(
        self, batch_id: str, items: Sequence[_NumberedItem], created_at: datetime | None
    ) -> None:
        """Remember that this call stores the batch, and in which order it got the items.

        `created_at` is None for a unique task that may turn out to exist already.
        """
        if self.owner and created_at:
            self.owner.batches.append(batch_id)
        if created_at is None and (known := _submitted_batches.get(batch_id)):
            if submitting_loop_of(batch_id) is None:
                _submitted_batches[batch_id] = known._replace(owner=self.owner)
            return
        schedule_at_positions = tuple(
            n for n, each in enumerate(items) if each.options.get("schedule_at")
        )
        if (
            self.is_ordered_by_clock
            and not (self.owner or schedule_at_positions)
            and self._has_clock_moved(created_at)
        ):
            _submitted_batches.pop(batch_id, None)
            return
        numbers = array("I", [each.number for each in items])
        micros_after_first_batch = self.micros_after_first_batch(created_at) if created_at else 0
        _submitted_batches[batch_id] = _SubmittedBatch(
            self, self.owner, numbers, schedule_at_positions, micros_after_first_batch
        )
        if len(_submitted_batches) > MAX_REMEMBERED_BATCHES:
            _submitted_batches.popitem(last=False)  # atomic, where an iterator would not be

    @classmethod
    def _has_clock_moved(cls, created_at: datetime | None) -> bool:
        if created_at is None:
            return True
        has_moved, cls._last_created_at = (
            created_at != cls._last_created_at,
            created_at,
        )  # threads pass each other
        return has_moved


class _SubmittedBatch(NamedTuple):
    submit: Submit
    owner: SubmitScope | None
    numbers: Sequence[int]
    schedule_at_positions: tuple[int, ...]
    """The positions of the tasks with `schedule_at`."""
    micros_after_first_batch: int

    def position(self, task: Task) -> int:
        """Return a task's index in `numbers`.

        For the batch of a unique key, only the latest task is recorded, so the index is 0.
        """
        return min(keys.task_number(task.id), len(self.numbers) - 1)


_submitted_batches: OrderedDict[str, _SubmittedBatch] = OrderedDict()


def sort_key_of(task: Task) -> TaskSortKey:
    """Return a pending task's sort key in the run order.

    All tasks of one submit call are treated as if they had been created at the same time.
    """
    due = epoch_micros(max(task.available_at, task.created_at))
    known = _submitted_batches.get(task.batch_id)
    if known is None:
        return TaskSortKey(-task.priority, due, 0, epoch_micros(task.created_at))
    if task.version == 1 and not waits_for_schedule_at(task):
        due -= known.submit.micros_after_first_batch(task.created_at)
    return TaskSortKey(
        -task.priority, due, known.submit.serial, known.numbers[known.position(task)]
    )


def submit_order_key(task: Task) -> tuple[int, int, int]:
    """Return a key that sorts tasks in the order of their submits."""
    known = _submitted_batches.get(task.batch_id)
    micros_after_first_batch = (
        known.submit.micros_after_first_batch(task.created_at) if known else 0
    )
    return epoch_micros(task.created_at) - micros_after_first_batch, *sort_key_of(task)[2:]


def earliest_sort_key_in_batch(entry: keys.Entry, modified: datetime) -> TaskSortKey:
    """Return a lower bound of the sort keys of a batch's tasks, from its entry alone."""
    due, known = round(entry.due * 1e6), _submitted_batches.get(entry.batch_id)
    if known is None:
        return TaskSortKey(-entry.priority, due, 0, epoch_micros(modified))
    micros_after_first_batch = (
        max(known.micros_after_first_batch, 0)
        if known.schedule_at_positions or not entry.is_first
        else known.micros_after_first_batch
    )
    return TaskSortKey(
        -entry.priority, due - micros_after_first_batch, known.submit.serial, known.numbers[0]
    )


def waits_for_schedule_at(task: Task) -> bool:
    """Return whether a task waits for the `schedule_at` of its submit, and not for a delay."""
    known = _submitted_batches.get(task.batch_id)
    is_waiting = task.available_at > task.created_at and not task.attempt + task.reschedule_count
    return is_waiting and known is not None and known.position(task) in known.schedule_at_positions


def submitting_loop_of(batch_id: str) -> SubmitScope | None:
    """Return the loop within which a batch was submitted, while that loop is running."""
    known = _submitted_batches.get(batch_id)
    return known.owner if known and known.owner and known.owner.is_open else None


def epoch_micros(moment: datetime) -> int:
    """Return a moment in epoch microseconds, which compare exactly."""
    return (moment - EPOCH) // timedelta.resolution
