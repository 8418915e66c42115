"""Decides when a burst is done.

A burst is a run that ends once no task is due. The table alone doesn't show that: a listing may be
under way, a long lane has more batches than fit in memory, and a rate may soon allow another start.
"""

import math

from attrs import define, field

from buquet.worker.messages import LIMIT_REASONS, BurstStatus, Candidate, WaitReason
from buquet.worker.scheduler.backlog.lanes import LATE, WAITING, LaneKey
from buquet.worker.scheduler.backlog.ready_queue import ReadyQueue
from buquet.worker.scheduler.backlog.table import Table
from buquet.worker.scheduler.crashes import CrashWaits
from buquet.worker.scheduler.finding.scans import Scans
from buquet.worker.scheduler.limits.rules import Rules
from buquet.worker.scheduler.load import Load


@define(eq=False)
class Bursts:
    """The rules for bursts. Other workers report the same events, without effect."""

    _load: Load
    _table: Table
    _queue: ReadyQueue
    _rules: Rules
    _scans: Scans
    _crash_waits: CrashWaits
    _retries_due_at: float = field(default=-math.inf, init=False)
    """In monotonic seconds."""

    def status(self) -> BurstStatus:
        """Return whether a burst must go on, and which due tasks it leaves for later.

        A burst waits for a rate only if that allows another task within `Load.patience`.
        """
        waits_until = self._load.now + self._load.patience
        due_batches = self._due_batches()
        put_off_batches = [each for each in due_batches if self._is_put_off(each, waits_until)]
        has_work_in_memory = len(put_off_batches) < len(due_batches)
        has_work = has_work_in_memory or self._has_work_beyond_cuts(waits_until)
        may_get_tasks = self._scans.is_listing or self._load.monotonic < self._retries_due_at
        return BurstStatus(
            must_go_on=has_work or may_get_tasks,
            put_off={each.entry.batch_id: each.tasks for each in put_off_batches},
        )

    def _due_batches(self) -> list[Candidate]:
        """Return the batches in memory that are due, including those that have to wait."""
        batches = (row.candidate for row in self._table.rows.values() if row.candidate.tasks)
        return [each for each in batches if each.not_before <= self._load.now or each.waits_for]

    def _has_work_beyond_cuts(self, waits_until: float) -> bool:
        """Return whether batches that didn't fit into memory may start by `waits_until`."""
        opening_times = (
            lane.refill_needed_at if lane_key is WAITING else self._opens_at(lane_key)
            for lane_key, lane in self._table.lanes.items()
            if lane.cuts
        )
        return any(opens_at <= waits_until for opens_at in opening_times)

    def _is_put_off(self, candidate: Candidate, waits_until: float) -> bool:
        """Return whether a limit holds a batch back for longer than a burst waits."""
        waits_for_limit = candidate.waits_for in LIMIT_REASONS
        opens_at = candidate.not_before if waits_for_limit else self._opens_at(candidate)
        # A late batch isn't put off, because the burst has to expire its tasks.
        return waits_until < opens_at and self._load.now < candidate.deadline

    def _opens_at(self, batch_or_lane: Candidate | LaneKey) -> float:
        """Return when a rate allows the next start; 0 if no rate is in the way."""
        opens_at = self._rules.verdict(batch_or_lane.kind, batch_or_lane.limit).opens_at
        return opens_at if opens_at < math.inf else 0

    # --- After a crash. A burst must not end while tasks wait only for its head start.

    def expect_retries(self, seconds: float) -> None:
        """Keep a burst going for some seconds, until the tasks that it has recovered are due."""
        self._retries_due_at = self._load.monotonic + seconds

    def index_listed(self) -> None:
        """Decide whether the tasks with one crash still wait, now that the backlog is known."""
        were_held = self._crash_waits.holds_recovered_tasks
        self._crash_waits.index_listed(can_others_expire=were_held and self._can_others_expire())
        if were_held:
            self._check_postponed_batches()

    def _can_others_expire(self) -> bool:
        """Return whether a batch that wasn't recovered from a crash has a deadline ahead."""
        batches = (row.candidate for row in self._table.rows.values() if row.lane is not LATE)
        return any(batch.entry.expires and not batch.is_recovered for batch in batches)

    def threads_idle(self) -> None:
        """End the head start of a burst whose threads are idle, unless other tasks are left."""
        head_start = self._crash_waits.head_start
        if head_start.is_over or self._scans.is_listing or self._queue.heads():
            return
        head_start.end()
        self._check_postponed_batches()

    def _check_postponed_batches(self) -> None:
        """Queue the batches that the crash rules have postponed, so that they are read again."""
        for row in tuple(self._table.rows.values()):
            batch = row.candidate
            if batch.waits_for is WaitReason.NOT_CLAIMING and not row.is_being_read:
                self._table.offer(batch._replace(not_before=batch.due), self._load.now)
