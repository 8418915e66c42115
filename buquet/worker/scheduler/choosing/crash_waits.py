"""Decides which tasks wait, so that a task that crashes its worker harms no other task.

Recovered tasks go before the backlog. So each replacement of a crashed worker would start the
culprit first, and die before it had run anything else. To prevent that, a new worker gives the
other tasks a *head start*.

A suspect also waits for running tasks that might crash the worker, and cost it an attempt. See
`Suspects` for what happens once it has started.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import filterfalse
from operator import attrgetter

from attrs import define, field

from buquet.core.model import Task
from buquet.worker.jobs import is_on_last_attempt, is_suspect
from buquet.worker.messages import WaitReason
from buquet.worker.scheduler.backlog.lanes import LATE
from buquet.worker.scheduler.backlog.ready_queue import ReadyQueue
from buquet.worker.scheduler.backlog.table import Table
from buquet.worker.scheduler.choosing.head_start import MAX_HEAD_START_SECONDS, HeadStart
from buquet.worker.scheduler.finding.scans import Scans
from buquet.worker.scheduler.limits.rules import DEADLINE_RISK_MARGIN_SECONDS, Rules, deadline_of
from buquet.worker.scheduler.limits.suspects import HOLD_SECONDS, seconds_until
from buquet.worker.scheduler.load import Load

LONG_TASK_SECONDS = 60.0
"""A last attempt doesn't wait for a task that has run this long. That task may take hours, and all
tasks without a deadline would have to wait too."""

LAST_ATTEMPT_RECHECK_SECONDS = 1.0
"""How often a last attempt checks whether the running tasks have finished."""

_lost_count = attrgetter("lost_count")


@define(eq=False)
class CrashWaits:
    """The waits that depend on a task's crashes, which only a read of its batch shows."""

    _load: Load
    _table: Table
    _queue: ReadyQueue
    _rules: Rules
    _scans: Scans
    head_start: HeadStart
    _holds_recovered_tasks: bool = field(default=False, init=False)
    """Whether the head start also holds back the tasks that have been through only one crash."""
    _has_listed_index: bool = field(default=False, init=False)
    _retries_due_at: float = field(default=-math.inf, init=False)

    @property
    def is_expecting_retries(self) -> bool:
        """Whether a burst must go on, since a suspect that it has recovered will soon be due."""
        return self._rules.monotonic < self._retries_due_at

    def expect_retries(self, seconds: float) -> None:
        """Record in how many seconds the recovered suspects are due."""
        self._retries_due_at = self._rules.monotonic + seconds

    def startable(self, tasks: Sequence[Task]) -> Sequence[Task]:
        """Return the due tasks that don't have to wait."""
        requires_deadline = self._rules.monotonic < self._rules.suspects.requires_deadline_until
        if not (requires_deadline or any(map(_lost_count, tasks))):
            return tasks
        return list(filterfalse(self._must_wait, tasks))

    def postpone(self, task: Task) -> float:
        """Record that a task isn't `startable`. Return in how many seconds to check it again."""
        if seconds := self._seconds_until_turn(task):
            return seconds
        # Otherwise, the running tasks of a busy worker would never all have finished.
        self._rules.suspects.make_room(self._rules.monotonic)
        return LAST_ATTEMPT_RECHECK_SECONDS

    def _must_wait(self, task: Task) -> bool:
        return self._seconds_until_turn(task) > 0 or self._needs_room(task)

    def _seconds_until_turn(self, task: Task) -> float:
        now = self._rules.monotonic
        suspects = self._rules.suspects
        if is_suspect(task):
            return suspects.seconds_to_wait(now) or self._seconds_for_others(task)
        if task.expires_at is None and now < suspects.requires_deadline_until:
            return seconds_until(suspects.requires_deadline_until, now)
        return self._seconds_for_recovered_task(task)

    def _seconds_for_recovered_task(self, task: Task) -> float:
        """Return how long a burst holds back a task with only one crash, or its batch."""
        # Until `index_listed` has decided, a recovered task's whole batch waits with it.
        is_held = self._holds_recovered_tasks and (task.lost_count or not self._has_listed_index)
        # A task with a near deadline goes first, since it wouldn't outlast another crash.
        if is_held and self._can_spare(task, MAX_HEAD_START_SECONDS):
            return self.head_start.seconds_to_wait(task)
        return 0

    def _seconds_for_others(self, suspect: Task) -> float:
        if not self._can_spare(suspect, DEADLINE_RISK_MARGIN_SECONDS):
            return 0
        # A task that has been through one crash may be a culprit too.
        if any(claim.task.lost_count == 1 for claim in self._rules.claims):
            return HOLD_SECONDS
        # A shutdown has interrupted it. With `max_time`, it may need all of this run to finish.
        if suspect.history[-1].event == "released":
            return 0
        return self.head_start.seconds_to_wait(suspect)

    def _needs_room(self, task: Task) -> bool:
        """Return whether this is a suspect's last attempt, which waits for running tasks."""
        if not (is_suspect(task) and is_on_last_attempt(task)):
            return False
        if not self._can_spare(task, DEADLINE_RISK_MARGIN_SECONDS):
            return False
        since = self._rules.monotonic - LONG_TASK_SECONDS
        recent_claims = (claim for claim in self._rules.claims if claim.claimed_at > since)
        return any(claim.task.expires_at is None for claim in recent_claims)

    def _can_spare(self, task: Task, seconds: float) -> bool:
        return deadline_of(task) > self._load.now + seconds

    # --- bursts

    def hold_recovered_tasks(self) -> None:
        """Make the head start also hold back the tasks that have been through only one crash.

        Nothing replaces a crashed burst until cron's next run, so other tasks would expire.
        """
        self._holds_recovered_tasks = True

    def index_listed(self) -> None:
        """Let the tasks that have been through one crash go first, if no other task can expire."""
        self._has_listed_index = True
        if not self._holds_recovered_tasks:
            return
        batches = (row.candidate for row in self._table.rows.values() if row.lane is not LATE)
        if not any(batch.entry.expires and not batch.is_recovered for batch in batches):
            self._holds_recovered_tasks = False
        self._check_postponed_batches()

    def burst_idle(self) -> None:
        """End the head start of a burst whose threads are idle, unless other tasks are left."""
        if self.head_start.is_over or self._scans.is_listing or self._queue.heads():
            return
        self.head_start.end()
        self._check_postponed_batches()

    def _check_postponed_batches(self) -> None:
        for row in tuple(self._table.rows.values()):
            batch = row.candidate
            if batch.waits_for is WaitReason.NOT_CLAIMING and not row.is_being_read:
                self._table.offer(batch._replace(not_before=batch.due), self._load.now)
