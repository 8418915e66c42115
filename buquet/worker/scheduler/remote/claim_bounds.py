"""Bounds the claims of a worker on PostgreSQL, and so the harm that killing it can do.

A dead worker keeps its claims until its lease ends. Tasks with a near deadline expire meanwhile,
and tasks whose results weren't written run again. So a task counts until its result is written.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager

from attrs import define, field

from buquet.core.model import Task
from buquet.worker.jobs import Claim, deadline_of
from buquet.worker.messages import Candidate
from buquet.worker.scheduler.load import Load

URGENT_WITHIN_LEASES = 2
"""A task may not survive its worker if its deadline is within this many leases."""

URGENT_CLAIMS_PER_THREAD = 2

STARTED_PER_THREAD = 6
"""How many single tasks may have started without a written result. Twice as many may be claimed, so
that one group's results can be written while the next group is read."""

MIN_STARTED = 48
"""With a lower bound, a worker with few threads would mostly wait for round trips."""


@define(eq=False)
class ClaimBounds:
    """The urgent tasks and the single tasks that are reserved or claimed, by id and version."""

    _load: Load
    _lease: float
    _urgent: set[tuple[str, int]] = field(factory=set, init=False)
    _single: set[tuple[str, int]] = field(factory=set, init=False)
    _started_single: set[tuple[str, int]] = field(factory=set, init=False)

    def room(self, deadline: float, task_count: int, ending: Collection[Claim] = ()) -> float:
        """Return how many of `task_count` due tasks in one batch the bounds allow a write to claim.

        The `ending` claims end with the same write, so their room counts as free.
        """
        ending_keys = _keys(claim.task for claim in ending)
        room = math.inf
        if task_count == 1:
            room = 2 * self._max_started - len(self._single - ending_keys)
        if self._is_urgent(deadline):
            room = min(room, self.max_urgent - len(self._urgent - ending_keys))
        return max(room, 0)

    def has_room_to_read(self, batch: Candidate) -> bool:
        """Return whether a batch's task could be claimed, beside the batches being read."""
        # Only one of its tasks may be due. A read that then found no room would repeat endlessly.
        return self.room(batch.deadline, task_count=1) > len(self._load.batches_being_read)

    @property
    def max_urgent(self) -> int:
        """How many tasks with near deadlines may be claimed."""
        return URGENT_CLAIMS_PER_THREAD * self._load.threads

    @property
    def is_full(self) -> bool:
        """Whether some are claimed, and any room for more is needed by the batches being read."""
        count = len(self._urgent)
        return count > 0 and count + len(self._load.batches_being_read) >= self.max_urgent

    @property
    def is_exceeded(self) -> bool:
        """Whether too many are claimed, as when results have lost races and were replaced."""
        return len(self._urgent) > self.max_urgent

    def allows_start(self) -> bool:
        """Return whether a claimed task may start before more results are written."""
        return len(self._started_single) < self._max_started

    @property
    def _max_started(self) -> int:
        return max(STARTED_PER_THREAD * self._load.threads, MIN_STARTED)

    def _is_urgent(self, deadline: float) -> bool:
        return deadline < self._load.now + URGENT_WITHIN_LEASES * self._lease

    def add(self, tasks: Sequence[Task]) -> None:
        """Count the tasks that one write reserves or claims in one batch."""
        if len(tasks) == 1:
            self._single |= _keys(tasks)
        self._urgent |= _keys(task for task in tasks if self._is_urgent(deadline_of(task)))

    @contextmanager
    def replacing(self, ending: Iterable[Claim]) -> Iterator[None]:
        """Give the tasks that the block adds the urgent room of claims that the same write ends."""
        size = len(self._urgent)
        # Beyond the bound, each further lost race would add to the excess.
        ended = set() if self.is_exceeded else _keys(claim.task for claim in ending) & self._urgent
        self._urgent -= ended
        yield
        # The count may not fall yet, or another thread's claims could arrive before this write.
        # Any of the ending claims can hold the unused room, since they all end together.
        unused_count = max(size - len(self._urgent), 0)
        self._urgent.update(sorted(ended)[:unused_count])

    def add_again(self, claims: Iterable[Claim]) -> None:
        """Count claims whose results weren't written, although their room was given away."""
        for claim in claims:
            self.add([claim.task])

    def note_start(self, task: Task) -> None:
        """Record that a thread has taken a claimed task."""
        self._started_single |= _keys([task]) & self._single

    def remove(self, tasks: Iterable[Task]) -> None:
        """Stop counting tasks. Those that aren't counted are ignored."""
        keys = _keys(tasks)
        for counted in (self._urgent, self._single, self._started_single):
            counted.difference_update(keys)


def _keys(tasks: Iterable[Task]) -> set[tuple[str, int]]:
    # The version tells two claims apart, if one write ends a task's attempt and claims it again.
    return {(task.id, task.version) for task in tasks}
