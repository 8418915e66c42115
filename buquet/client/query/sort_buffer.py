"""Puts the tasks of a list in order, although their batches are only roughly in order."""

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from heapq import heappop, heappush
from itertools import count
from operator import attrgetter

from attrs import define, field

from buquet.clock import EPOCH
from buquet.core.model import Task

MAX_SORTED_COPIES = 200
"""How many batches that look copied a list in a database sorts at a time.

In a store that was copied object by object, the times of rows say nothing about their tasks. To get
even the first page in order, a list would have to read every row.
"""

MAX_HELD_TASKS = 50_000
"""The most tasks that a list holds back, which bounds its memory."""

MAX_HELD_BYTES = 16 * 2**20
"""The same limit for the stored size of those tasks, where that is known."""


@define(eq=False)
class SortBuffer:
    """Holds the tasks that have been read until they can be yielded in order."""

    _most_counted_batches: int
    _batches: list[tuple[timedelta, int, list[Task]]] = field(factory=list, init=False)
    """A heap by each batch's newest task. Its tasks are sorted, the newest last."""
    _numbers: Iterator[int] = field(factory=count, init=False)
    _counted_batches: set[int] = field(factory=set, init=False)
    _held_tasks: int = field(default=0, init=False)
    _held_bytes: int = field(default=0, init=False)
    _bytes_by_batch: dict[int, int] = field(factory=dict, init=False)

    def add(self, tasks: Iterable[Task], *, is_counted: bool, bytes_per_task: int = 0) -> None:
        """Hold the matching tasks of one batch, which may count toward the limit on batches."""
        if found := sorted(tasks, key=attrgetter("updated_at")):
            number = next(self._numbers)
            if is_counted:
                self._counted_batches.add(number)
            self._held_tasks += len(found)
            self._bytes_by_batch[number] = bytes_per_task * len(found)
            self._held_bytes += self._bytes_by_batch[number]
            self._push(number, found)

    def release(self, after: datetime | None) -> Iterator[Task]:
        """Remove and yield the held tasks that changed after `after` (None: all), newest first.

        Older tasks are yielded too while too many are held. That happens in a copied store, where
        every object's modification time is later than all of its tasks' times.
        """
        while self._batches:
            _, number, tasks = self._batches[0]
            if after and tasks[-1].updated_at <= after and self._has_room():
                return
            heappop(self._batches)
            newest = tasks.pop()
            self._held_tasks -= 1
            if tasks:
                self._push(number, tasks)
            else:
                self._counted_batches.discard(number)
                self._held_bytes -= self._bytes_by_batch.pop(number)
            yield newest

    def _has_room(self) -> bool:
        has_few_batches = len(self._counted_batches) <= self._most_counted_batches
        is_small = self._held_tasks <= MAX_HELD_TASKS and self._held_bytes <= MAX_HELD_BYTES
        return has_few_batches and is_small

    def _push(self, number: int, tasks: list[Task]) -> None:
        heappush(self._batches, (EPOCH - tasks[-1].updated_at, number, tasks))
