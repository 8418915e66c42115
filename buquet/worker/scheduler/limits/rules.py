"""Decides whether a task may start and how many to prefetch, and estimates how long tasks take.

The order, the claim and the reason for an expiry all ask whether a task may start. One verdict
answers all three, so that they can't disagree. It needs only what an entry's key shows, so a batch
that has to wait costs no read.

A claim takes longer than a short task does. Without prefetch, threads would spend most of their
time waiting for the store.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import NamedTuple

from buquet.core.calls import type_of_kind
from buquet.core.model import Task
from buquet.handlers.handler import Handler
from buquet.worker.jobs import MAX_RESULT_WRITE_DELAY_SECONDS, PREFETCHED_WORK_SECONDS, Claim
from buquet.worker.messages import Candidate, MayStartVerdict, WaitReason, is_paused
from buquet.worker.scheduler.limits.grants import Grants
from buquet.worker.scheduler.limits.suspects import Suspects
from buquet.worker.scheduler.limits.usage import LocalLimit, Usage
from buquet.worker.scheduler.roster import Roster

MAX_PREFETCH_PER_THREAD = 64
"""The most tasks that a worker prefetches per thread. If it crashes, they all lose an attempt."""

DEADLINE_RISK_MARGIN_SECONDS = 10.0
"""A task is at risk of missing its deadline if the time left is less than this margin plus twice
its expected wait."""

_UNLIMITED = MayStartVerdict(room=math.inf)


class OccupiedSeconds(NamedTuple):
    """How long one task keeps others waiting: for the fleet's threads, and for its limit."""

    pool: float
    limit: float


class Rules:
    """The handlers, pauses and limits of a worker, and the verdicts that follow from them."""

    def __init__(
        self, threads: int, usage: Usage, roster: Roster, grants: Grants, *, is_remote: bool
    ) -> None:
        self.handlers: Mapping[str, Handler] = {}
        """The handlers by kind. A Django function is added when a task first names it."""
        self.paused_names: frozenset[str] = frozenset()
        self.has_fair_handler = False
        self.claims: Collection[Claim] = ()
        """The claims that run on a thread, or wait for one."""
        self.request_seconds = 0.1 if is_remote else 0.01
        """About how long the requests for one batch occupy a thread."""
        self._running_seconds: defaultdict[str, float] = defaultdict(float)  # by kind
        self._threads = threads
        self._is_remote = is_remote
        self._usage = usage
        self._roster = roster
        self._grants = grants
        self._local_limits: dict[str, LocalLimit] = {}
        self._now = 0.0
        self.monotonic = 0.0
        self._may_claim = False
        self.suspects = Suspects()

    def verdict(
        self,
        kind: str,
        limit: str = "",
        *,
        is_waiting: bool = False,
        batch: Candidate | None = None,
        ending_claims: Collection[Claim] = (),
        batches_being_read: Collection[Candidate] = (),
        at: float | None = None,
    ) -> MayStartVerdict:
        """Return whether a due task may start, and if not, why and until when.

        Args:
            kind: the task's kind.
            limit: the key of its shared limit, if it has one.
            is_waiting: whether it waits for dependencies.
            batch: its batch, which may have to wait for a suspect if it has no deadline.
            ending_claims: those that end with the write that would claim it, and leave it room.
            batches_being_read: those that other threads are reading. Each needs room for one task.
            at: the time that its claim will carry, if that is not the present.
        """
        if is_waiting:
            return MayStartVerdict(WaitReason.DEPENDENCIES, is_long_wait=True)
        if self.paused_names and is_paused(kind, self.paused_names, self.handlers):
            return MayStartVerdict(WaitReason.PAUSED, is_long_wait=True)
        if kind not in self.handlers and type_of_kind(kind) not in self.handlers:
            return MayStartVerdict(WaitReason.NO_HANDLER, is_long_wait=True)
        verdict = _UNLIMITED
        if limit:
            freed_room = [each.limit for each in ending_claims].count(limit)
            needed_room = [each.limit for each in batches_being_read].count(limit)
            verdict = self._grants.verdict(limit, at or self._now, freed_room, needed_room)
            if verdict.reason:
                return verdict
        local_limit = self.local_limit(kind) if self._local_limits else None
        if local_limit:
            freed_room = sum(self.local_limit(claim.kind) is local_limit for claim in ending_claims)
            needed_room = sum(
                self.local_limit(batch.kind) is local_limit for batch in batches_being_read
            )
            room = local_limit.room(self.monotonic, freed_room) - needed_room
            if room <= 0:
                return MayStartVerdict(
                    WaitReason.LOCAL_LIMIT, self._now + local_limit.opens_in(self.monotonic)
                )
            verdict = MayStartVerdict(room=min(room, verdict.room))
        suspects = self.suspects
        is_held = self.monotonic < suspects.requires_deadline_until and batch and batch.can_wait
        held_until = suspects.requires_deadline_until if is_held else suspects.holds_others_until
        if (hold_seconds := held_until - self.monotonic) > 0:
            return MayStartVerdict(WaitReason.NOT_CLAIMING, self._now + hold_seconds)
        return verdict if self._may_claim else MayStartVerdict(WaitReason.NOT_CLAIMING)

    def is_limited(self, kind: str) -> bool:
        """Return whether a kind has a shared limit, or a limit per process."""
        handler = self.handlers.get(kind)
        local_limit = self.local_limit(kind) if self._local_limits else None
        return bool((handler and handler.limit) or local_limit)

    def tenant_of(self, candidate: Candidate) -> str:
        """Return a batch's tenant. If its producer did not know the function, that is its type."""
        handler = self.handlers.get(candidate.kind)
        return candidate.entry.tenant or (handler.default_tenant if handler else "")

    def is_limit_key_in_use(self, limit: str) -> bool:
        """Return whether the worker uses a key of a shared limit, or is asking for it."""
        return limit in self._grants

    def local_limit(self, kind: str) -> LocalLimit | None:
        """Return the per-process limit of a kind, if it has one."""
        limits = self._local_limits
        if not limits:
            return None
        return limits.get(kind) or limits.get(type_of_kind(kind))

    def rate_spacing(self, kind: str) -> float:
        """Return the seconds between two starts under a kind's slowest rate; 0 if it has none."""
        local_limit = self.local_limit(kind)
        handler = self.handlers.get(kind)
        local_spacing = local_limit.spacing(duration=0) if local_limit else 0.0
        shared_spacing = handler.limit.spacing if handler and handler.limit else 0.0
        return max(local_spacing, shared_spacing)

    def is_brief(self, kind: str) -> bool:
        """Return whether tasks of a kind are known to free their thread within moments."""
        return self._usage.durations.get(kind, math.inf) <= MAX_RESULT_WRITE_DELAY_SECONDS

    def far_outlasts(self, claim: Claim, kind: str) -> bool:
        """Return whether a task of another kind has run ten times as long as this kind takes."""
        if claim.kind == kind or claim.started_at is None:
            return False
        return self.monotonic - claim.started_at > 10 * self._expected_seconds(kind)

    def running_urgent_seconds(self) -> float:
        """Return how long the running tasks that are not old have taken so far, in all."""
        starts = (claim.started_at for claim in self.claims if not claim.is_old)
        return sum(max(self.monotonic - start, 0) for start in starts if start is not None)

    def _expected_seconds(self, kind: str) -> float:
        mean = self._usage.durations.get(kind, 1.0)  # a second for a kind that has not run yet
        return max(mean, self._running_seconds.get(kind, 0) / self._threads)

    def is_large(self, due_tasks: int) -> bool:
        """Return whether a batch has enough due tasks to keep one in reserve for each thread."""
        return due_tasks > 2 * self._threads

    def prefetch_count(self, kind: str, due_tasks: int = 1) -> int:
        """Return how many of a batch's due tasks may be claimed before a thread is free."""
        seconds = max(self._usage.durations.get(kind, math.inf), 1e-6)
        is_large_remote_batch = self._is_remote and self.is_large(due_tasks)
        # With a task in reserve for each thread, one write carries the results of all threads.
        min_per_thread = 1 if is_large_remote_batch and self.is_brief(kind) else 0
        per_thread = int(min(PREFETCHED_WORK_SECONDS / seconds, MAX_PREFETCH_PER_THREAD))
        return self._threads * max(per_thread, min_per_thread)

    def needs_free_thread(self, task: Task) -> bool:
        """Return whether a task must not be prefetched.

        That is so if the task may kill its worker, can't be retried, or could expire here while a
        peer is free.
        """
        if task.lost_count > 0 or task.max_retries == 0:
            return True
        return (
            bool(self._roster.peers)
            and deadline_of(task) < self._now + DEADLINE_RISK_MARGIN_SECONDS
        )

    def occupied_seconds(self, candidate: Candidate) -> OccupiedSeconds:
        """Estimate for how long a task of a batch keeps the fleet, and its limit, busy."""
        kind = candidate.kind
        workers = self._roster.fleet_position(candidate.entry.task_type).size
        seconds = self._expected_seconds(kind) + self.request_seconds / max(
            candidate.entry.count, 1
        )
        local_limit = self.local_limit(kind)
        spacing = local_limit.spacing(seconds) / workers if local_limit else 0.0
        handler = self.handlers.get(kind)
        if candidate.limit and handler and handler.limit:
            shared_limit = handler.limit
            spacing = max(
                spacing, shared_limit.spacing, seconds / (shared_limit.concurrency or math.inf)
            )
        return OccupiedSeconds(seconds / self._threads / workers, spacing)

    # --- events

    def update(
        self, now: float, monotonic: float, claims: Collection[Claim], *, may_claim: bool
    ) -> None:
        """Set the time, the worker's claims, and whether its lease and state allow more."""
        self._now = now
        self.monotonic = monotonic
        self.claims = claims
        self._may_claim = may_claim

    def set_pauses(self, paused_names: Collection[str]) -> None:
        """Set the paused types, functions and queues."""
        self.paused_names = frozenset(paused_names)

    def measure_running_tasks(self) -> None:
        """Note how long the running tasks have taken, since durations lag behind long tasks."""
        self._running_seconds.clear()
        for claim in self.claims:
            if claim.started_at is not None:
                self._running_seconds[claim.kind] += self.monotonic - claim.started_at

    def set_handlers(self, handlers: Mapping[str, Handler]) -> None:
        """Set the handlers, by kind, and derive their limits."""
        self.handlers = dict(handlers)
        self.has_fair_handler = any(handler.default_tenant for handler in handlers.values())
        self._local_limits = {}
        for kind, handler in handlers.items():
            if limit := self._usage.limit_of(handler):
                self._local_limits[kind] = limit

    def count_against_local_limit(self, kind: str, count: int) -> None:
        """Count tasks of one kind against its per-process limit. A negative count is a refund."""
        local_limit = self.local_limit(kind) if self._local_limits else None
        if local_limit:
            local_limit.take(count, self.monotonic)

    def begin_suspect(self, task: Task) -> None:
        """Hold other tasks back for a suspect, at most until `end_attempt` is called for it."""
        self.suspects.begin(task, self.monotonic)

    def end_attempt(self, task: Task) -> None:
        """Stop holding other tasks back, if `task` is the running suspect."""
        # Most tasks have never been through a crash, and can skip this call.
        if task.lost_count:
            self.suspects.end(task, self.monotonic)


def deadline_of(task: Task) -> float:
    """Return the deadline of a task in epoch seconds; infinite if it has none."""
    return task.expires_at.timestamp() if task.expires_at else math.inf
