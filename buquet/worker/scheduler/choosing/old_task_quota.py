"""Divides a worker between its old tasks and the urgent ones, whose deadlines are at risk.

Under load there is always another urgent task, so if those always went first, no old task would
start. Giving old tasks every fourth start is too simple: long ones would come to hold every thread,
and short urgent ones would expire.

So urgent tasks that jump the queue come to owe the old tasks starts and time. The oldest batch goes
first while either is owed, but only until old tasks have a quarter of the threads.
"""

import math

from attrs import define

from buquet.worker.messages import Candidate
from buquet.worker.scheduler.backlog.ready_queue import Choice
from buquet.worker.scheduler.estimates import Estimates
from buquet.worker.scheduler.in_flight import InFlight
from buquet.worker.scheduler.limits.rules import Rules
from buquet.worker.scheduler.load import Load

URGENT_PER_OLD = 3
"""How many starts, seconds or threads urgent tasks get for each that old tasks get."""

TOLERATED_DEBT_SECONDS = 2.0
"""How much time old tasks may be owed without effect, so that a few urgent tasks pass at once."""


@define
class _ThreadUse:
    """A worker's threads, as the old tasks of one kind and priority see them."""

    shared_threads: int
    """The threads to divide. Those of higher priorities are left out. So are those of far longer
    old tasks, or two long imports would starve all mails."""
    running_old_tasks: int = 0
    unstarted_old_tasks: int = 0


@define(eq=False)
class OldTaskQuota:
    """Tracks the starts and thread time that older tasks have lost to urgent tasks."""

    _load: Load
    _in_flight: InFlight
    _rules: Rules
    _estimates: Estimates
    _jumps: int = 0
    _owed_seconds: float = 0.0

    def may_jump(self, urgent_batch: Candidate, oldest_batch: Candidate) -> bool:
        """Return whether an urgent batch goes before the oldest batch of its priority."""
        owes_start = self._jumps >= URGENT_PER_OLD
        # With one thread, or under one limit, they can only take turns.
        if not self.shares_threads(urgent_batch, oldest_batch.kind, oldest_batch.limit):
            return not owes_start
        old_tasks_have_had_their_share = not (owes_start or self._owes_time)
        if old_tasks_have_had_their_share:
            return True
        use = self._thread_use(oldest_batch.kind, oldest_batch.entry.priority)
        if use.shared_threads <= 1 and not owes_start:
            # With only one thread to share, repaying time would leave urgent tasks nothing.
            return True
        # Old tasks are owed something, so they go first until they have all their threads.
        return self.claimable_old_tasks(oldest_batch.kind, oldest_batch.entry.priority) <= 0

    @property
    def _owes_time(self) -> bool:
        return self._owed_seconds > TOLERATED_DEBT_SECONDS

    def shares_threads(self, urgent_batch: Candidate, kind: str, limit: str) -> bool:
        """Return whether threads can be divided between an urgent batch and old tasks of a kind.

        With one thread, or under the same limit, only starts can.
        """
        if self._load.threads == 1:
            return False
        if limit and limit == urgent_batch.limit:
            return False
        local_limit = self._rules.local_limit(kind)
        return local_limit is None or local_limit is not self._rules.local_limit(urgent_batch.kind)

    def claimable_old_tasks(self, kind: str, priority: int) -> int:
        """Return how many more old tasks of a kind fit into their threads, with prefetch."""
        use = self._thread_use(kind, priority)
        unused_threads = self._thread_quota(kind, use.shared_threads) - use.running_old_tasks
        tasks_per_thread = 1 + self._estimates.prefetch_count(kind) // self._load.threads
        return unused_threads * tasks_per_thread - use.unstarted_old_tasks

    def _thread_quota(self, kind: str, shared_threads: int) -> int:
        """Return how many of the shared threads the old tasks of a kind may have."""
        quarter = math.ceil(shared_threads / (URGENT_PER_OLD + 1))
        if self._owes_time and self._estimates.is_brief(kind):
            # Short old tasks may use half of the threads, to make up for the time that prefetched
            # urgent tasks have taken.
            return max(quarter, shared_threads // 2)
        return quarter

    def _thread_use(self, kind: str, priority: int) -> _ThreadUse:
        """Count the threads that old tasks of a kind and priority share, and those they use."""
        use = _ThreadUse(self._load.threads)
        use.unstarted_old_tasks = self._in_flight.unclaimed_old_tasks
        for claim in self._in_flight.claims:
            has_higher_priority = claim.task.priority > priority
            if claim.started_at is None:
                if claim.is_old and not has_higher_priority:
                    use.unstarted_old_tasks += 1
            elif has_higher_priority or (
                claim.is_old and self._estimates.far_outlasts(claim, kind)
            ):
                use.shared_threads -= 1  # these old tasks can't expect to get its thread
            elif claim.is_old:
                use.running_old_tasks += 1
        return use

    # --- events

    def count_starts(self, tasks: int, choice: Choice) -> None:
        """Count tasks that are about to start. A start that hasn't jumped repays three jumps.

        Jumps aren't counted while a start is owed. Otherwise the debt would grow without bound
        while old tasks have all their threads, and urgent tasks would have to repay it later.
        """
        if not choice.has_jumped:
            self._jumps = max(self._jumps - URGENT_PER_OLD * tasks, 0)
        elif self._jumps < URGENT_PER_OLD:
            self._jumps += tasks

    def count_time(self, seconds: float, *, is_old: bool) -> None:
        """Count the time for which an attempt has had a thread."""
        if not is_old:  # an urgent task adds to the debt, and an old task repays it
            self._owed_seconds += seconds / URGENT_PER_OLD
            return
        # Old tasks can't repay more than they are owed. Urgent tasks that are still running have
        # not been counted yet, so their time so far is included in that bound.
        has_urgent = self._in_flight.jumped_claims
        uncounted_seconds = self._estimates.running_urgent_seconds() if has_urgent else 0.0
        self._owed_seconds = max(self._owed_seconds - seconds, -uncounted_seconds / URGENT_PER_OLD)
