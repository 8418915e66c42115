"""Keeps a task that crashes its worker from harming other tasks.

When a handler kills its process, every running task loses an attempt, and nobody knows which of
them is the culprit. A task that has been through at least two crashes is a *suspect*.

- `Suspects` runs them one at a time, so that the culprit runs out of attempts first. A suspect may
  well be innocent and take an hour, so other tasks wait only for its first seconds. But another
  crash during its last attempt would fail it, so tasks without a deadline wait until that attempt
  is past the point at which the suspect has crashed before.
- `HeadStart` gives other tasks the first seconds of a run. Recovered tasks go before the backlog,
  so each new worker would otherwise start the culprit first, and die before it ran anything else.
- `CrashWaits` applies both to the tasks of a batch. It also makes a suspect wait for running tasks
  that might crash the worker, and cost it an attempt.
"""

import math
from collections.abc import Sequence
from itertools import filterfalse, pairwise
from operator import attrgetter

from attrs import define, field

from buquet.core.model import Task
from buquet.worker.jobs import (
    DEADLINE_RISK_MARGIN_SECONDS,
    HEAD_START_SECONDS,
    Claim,
    deadline_of,
    is_on_last_attempt,
    is_suspect,
    must_run_alone,
    was_interrupted_by_shutdown,
)
from buquet.worker.scheduler.in_flight import InFlight
from buquet.worker.scheduler.load import Load

HOLD_SECONDS = 5.0
"""For how long after a suspect's claim no other task is claimed."""

LAST_ATTEMPT_MARGIN_SECONDS = 60.0
"""Tasks without a deadline wait until a last attempt has outlasted a crashed one by this much."""

MIN_RECHECK_SECONDS = 0.1


MAX_HEAD_START_SECONDS = 60.0
"""Without a bound, an innocent suspect would wait for all of a long backlog with deadlines."""

MAX_WAIT_ACROSS_RUNS_SECONDS = 300.0
"""Without this bound, no suspect would start while each run reaches `max_memory` in its head start.
It leaves time for a burst from cron, or a new container, to find a recovered suspect."""


LONG_TASK_SECONDS = 60.0
"""A last attempt doesn't wait for a task that has run this long. That task may take hours, and all
tasks without a deadline would have to wait too."""

LAST_ATTEMPT_RECHECK_SECONDS = 1.0
"""How often a last attempt checks whether the running tasks have finished."""

ONE_CRASH_RECHECK_SECONDS = 5.0
"""How often a suspect checks whether the running tasks with one crash have finished."""

_lost_count = attrgetter("lost_count")


@define(eq=False)
class Suspects:
    """The suspect that a worker is running, if any. Times are in monotonic seconds."""

    _load: Load
    holds_others_until: float = field(default=-math.inf, init=False)
    """Until when no other task may start."""
    requires_deadline_until: float = field(default=-math.inf, init=False)
    """Until when only tasks with a deadline may start."""
    _task_id: str | None = field(default=None, init=False)
    _begun_at: float = field(default=0.0, init=False)
    _next_allowed_at: float = field(default=-math.inf, init=False)

    def seconds_to_wait(self) -> float:
        """Return how long another suspect should wait before it is considered again; else 0."""
        now = self._load.monotonic
        if self._task_id is None:  # only the pause after the last suspect is left
            return _seconds_until(self._next_allowed_at, now)
        # Each check costs a read, so checks get rarer as the running suspect goes on.
        return min(max(now - self._begun_at, MIN_RECHECK_SECONDS), HOLD_SECONDS)

    def make_room(self) -> None:
        """Hold back the tasks without a deadline, while a last attempt waits for running tasks.

        This runs out unless it is repeated, because a peer may take the suspect.
        """
        self.requires_deadline_until = self._load.monotonic + HOLD_SECONDS

    def begin(self, task: Task) -> None:
        """Record that a suspect is being claimed."""
        self._task_id = task.id
        self._begun_at = now = self._load.monotonic
        self.holds_others_until = math.inf if must_run_alone(task) else now + HOLD_SECONDS
        if is_on_last_attempt(task):
            seconds = _shortest_crashed_attempt(task) + LAST_ATTEMPT_MARGIN_SECONDS
            self.requires_deadline_until = now + seconds

    def end(self, task: Task) -> None:
        """Record that an attempt is over or won't start, whether or not its task is the suspect."""
        if task.id != self._task_id:
            return
        # Other tasks get as much time as they lost. Otherwise a row of suspects would starve them.
        held_until = max(self.holds_others_until, self.requires_deadline_until)
        hold_ended_at = min(self._load.monotonic, held_until)
        self._next_allowed_at = hold_ended_at + min(hold_ended_at - self._begun_at, HOLD_SECONDS)
        self._task_id = None
        self.holds_others_until = -math.inf
        self.requires_deadline_until = -math.inf


@define(eq=False)
class HeadStart:
    """Decides how long the head start lasts. `CrashWaits` decides which tasks wait for it."""

    _load: Load
    _begun_at: float = field(default=-math.inf, init=False)
    _holds_tasks_due_since: float = field(default=-math.inf, init=False)
    """These two are in epoch seconds, like due times. The other times are monotonic."""
    _ends_at: float = field(default=-math.inf, init=False)
    _latest_end_at: float = field(default=-math.inf, init=False)

    @property
    def is_over(self) -> bool:
        """Whether the head start has ended, or never began."""
        return self._load.monotonic >= self._ends_at

    def seconds_to_wait(self, task: Task) -> float:
        """Return in how many seconds a waiting task is checked again, or 0 if it may start."""
        has_waited_across_runs = task.available_at.timestamp() < self._holds_tasks_due_since
        if has_waited_across_runs:
            return 0
        return _seconds_until(self._ends_at, self._load.monotonic)

    def begin(self, seconds_left: float, *, may_end_early: bool) -> None:
        """Begin the head start of a run that ends after `seconds_left`, or perhaps earlier."""
        now = self._load.monotonic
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


@define(eq=False)
class CrashWaits:
    """The waits that depend on a task's crashes, which only a read of its batch shows."""

    _load: Load
    _in_flight: InFlight
    suspects: Suspects
    head_start: HeadStart
    holds_recovered_tasks: bool = field(default=False, init=False)
    """Whether the head start also holds back the tasks with only one crash, as in a burst."""
    _has_listed_index: bool = field(default=False, init=False)

    def startable(self, tasks: Sequence[Task]) -> Sequence[Task]:
        """Return the due tasks that don't have to wait."""
        requires_deadline = self._load.monotonic < self.suspects.requires_deadline_until
        if not (requires_deadline or any(map(_lost_count, tasks))):  # no crash affects them
            return tasks
        return list(filterfalse(self._must_wait, tasks))

    def postpone(self, task: Task) -> float:
        """Record that a task isn't `startable`. Return in how many seconds to check it again."""
        if seconds := self._seconds_until_turn(task):
            return seconds
        # It is a last attempt, which waits for the running tasks. Hold new tasks back, or a busy
        # worker would always be running some.
        self.suspects.make_room()
        return LAST_ATTEMPT_RECHECK_SECONDS

    def _must_wait(self, task: Task) -> bool:
        return self._seconds_until_turn(task) > 0 or self._needs_room(task)

    def _seconds_until_turn(self, task: Task) -> float:
        """Return how long a task waits for the running suspect or the head start; else 0."""
        now = self._load.monotonic
        suspects = self.suspects
        if is_suspect(task):  # suspects run one at a time, and let other tasks go first
            return suspects.seconds_to_wait() or self._seconds_for_others(task)
        # Tasks without a deadline wait for a suspect's last attempt.
        if task.expires_at is None and now < suspects.requires_deadline_until:
            return _seconds_until(suspects.requires_deadline_until, now)
        return self._seconds_for_recovered_task(task)

    def _seconds_for_recovered_task(self, task: Task) -> float:
        """Return how long a burst holds back a task with only one crash, or its batch."""
        # Until a listing shows whether other tasks can expire, the batch's other tasks wait too.
        is_held = self.holds_recovered_tasks and (task.lost_count or not self._has_listed_index)
        # A task with a near deadline goes first, since it wouldn't outlast another crash.
        if is_held and self._can_spare(task, MAX_HEAD_START_SECONDS):
            return self.head_start.seconds_to_wait(task)
        return 0

    def _seconds_for_others(self, suspect: Task) -> float:
        """Return how long a suspect lets other tasks go first, although no suspect is running."""
        if not self._can_spare(suspect, DEADLINE_RISK_MARGIN_SECONDS):  # it is about to expire
            return 0
        # A task that has been through one crash may be a culprit too.
        if any(claim.task.lost_count == 1 for claim in self._in_flight.claims):
            return ONE_CRASH_RECHECK_SECONDS
        # A shutdown has interrupted it. With `max_time`, it may need all of this run to finish.
        if was_interrupted_by_shutdown(suspect):
            return 0
        return self.head_start.seconds_to_wait(suspect)

    def _needs_room(self, task: Task) -> bool:
        """Return whether this is a suspect's last attempt, which waits for running tasks."""
        if not (is_suspect(task) and is_on_last_attempt(task)):
            return False
        if not self._can_spare(task, DEADLINE_RISK_MARGIN_SECONDS):  # it is about to expire
            return False
        # It waits only for tasks without a deadline that haven't already run for long.
        since = self._load.monotonic - LONG_TASK_SECONDS
        recent_claims = (claim for claim in self._in_flight.claims if claim.claimed_at > since)
        return any(claim.task.expires_at is None for claim in recent_claims)

    def _can_spare(self, task: Task, seconds: float) -> bool:
        """Return whether a task can wait for some seconds without missing its deadline."""
        return deadline_of(task) > self._load.now + seconds

    # --- events

    def attempt_ended(self, claim: Claim, seconds: float) -> None:
        """Record that an attempt is over or won't start. After a suspect, others may start."""
        if claim.task.lost_count:  # most tasks have never been through a crash
            self.suspects.end(claim.task)
        if claim.task.expires_at and claim.started_at is not None:
            self.head_start.deadline_task_ran(claim.task, claim.started_at, seconds)

    def hold_recovered_tasks(self) -> None:
        """Make the head start also hold back the tasks that have been through only one crash.

        Nothing replaces a crashed burst until cron's next run, so other tasks would expire.
        """
        self.holds_recovered_tasks = True

    def index_listed(self, *, can_others_expire: bool) -> None:
        """Let the tasks that have been through one crash go first, if no other task can expire."""
        self._has_listed_index = True
        self.holds_recovered_tasks &= can_others_expire


def _shortest_crashed_attempt(task: Task) -> float:
    """Return the fewest seconds between one of a task's claims and its recovery."""
    spans = (new.at - old.at for old, new in pairwise(task.history) if new.event == "recovered")
    return min((span.total_seconds() for span in spans), default=0)


def _seconds_until(moment: float, now: float) -> float:
    """Return how long to wait for a moment before checking again; 0 if it has passed."""
    if moment <= now:
        return 0
    # A tiny wait would be lost when it is added to a timestamp, and threads would spin. A long one
    # would miss that the reason for it has ended early.
    return min(max(moment - now, MIN_RECHECK_SECONDS), HOLD_SECONDS)
