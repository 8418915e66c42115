"""The first seconds of a worker's run, in which other tasks start before the suspects.

A suspect is a task that has been through at least two crashes.
"""

from __future__ import annotations

import math

from attrs import define, field

from buquet.core.model import Task
from buquet.worker.jobs import HEAD_START_SECONDS
from buquet.worker.scheduler.limits.rules import Rules
from buquet.worker.scheduler.limits.suspects import seconds_until
from buquet.worker.scheduler.load import Load

MAX_HEAD_START_SECONDS = 60.0
"""Without a bound, an innocent suspect would wait for all of a long backlog with deadlines."""

MAX_WAIT_ACROSS_RUNS_SECONDS = 300.0
"""Without this bound, no suspect would start while each run reaches `max_memory` in its head start.
It leaves time for a burst from cron, or a new container, to find a recovered suspect."""


@define(eq=False)
class HeadStart:
    """Decides how long the head start lasts. `CrashWaits` decides which tasks wait for it."""

    _load: Load
    _rules: Rules
    _begun_at: float = field(default=-math.inf, init=False)
    _holds_tasks_due_since: float = field(default=-math.inf, init=False)
    """These two are in epoch seconds, like due times. The other times are monotonic."""
    _ends_at: float = field(default=-math.inf, init=False)
    _latest_end_at: float = field(default=-math.inf, init=False)

    @property
    def is_over(self) -> bool:
        """Whether the head start has ended, or never began."""
        return self._rules.monotonic >= self._ends_at

    def seconds_to_wait(self, task: Task) -> float:
        """Return in how many seconds a waiting task is checked again, or 0 if it may start."""
        if task.available_at.timestamp() < self._holds_tasks_due_since:
            return 0
        return seconds_until(self._ends_at, self._rules.monotonic)

    def begin(self, seconds_left: float, *, may_end_early: bool) -> None:
        """Begin the head start of a run that ends after `seconds_left`, or perhaps earlier."""
        now = self._rules.monotonic
        self._begun_at = self._load.now
        if may_end_early:
            self._holds_tasks_due_since = self._begun_at - MAX_WAIT_ACROSS_RUNS_SECONDS
        # If short runs spent all their time on the head start, no suspect would ever start.
        self._latest_end_at = now + min(MAX_HEAD_START_SECONDS, seconds_left / 2)
        self._ends_at = min(now + HEAD_START_SECONDS, self._latest_end_at)

    def deadline_task_ran(self, task: Task, started_at: float, seconds: float) -> None:
        """Extend the head start, since more tasks with deadlines may have piled up before it."""
        if started_at < self._ends_at and task.available_at.timestamp() <= self._begun_at:
            self._ends_at = min(started_at + seconds + HEAD_START_SECONDS, self._latest_end_at)

    def end(self) -> None:
        """End the head start early."""
        self._ends_at = -math.inf
