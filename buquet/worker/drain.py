"""A run without threads, for tests and scripts. A `Loop` tells it when to do a job."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from operator import itemgetter

from buquet.client.loop import Loop, WorkerSortKey
from buquet.client.order import TaskSortKey, earliest_sort_key_in_batch
from buquet.client.queue import Queue
from buquet.clock import EPOCH
from buquet.core import index, keys
from buquet.core.commit import Commit
from buquet.core.model import Batch, Task, TaskStatus
from buquet.core.slots import RATE_RESERVATION_SECONDS
from buquet.handlers.hooks import TaskHooks
from buquet.store.location import url_of
from buquet.worker.handlers import HandlerRegistry
from buquet.worker.messages import Candidate
from buquet.worker.report import RunReport
from buquet.worker.run import STORE_RETRY_SECONDS, Run
from buquet.worker.settings import Settings

FIRST_SORT_KEY = TaskSortKey(-(10**9), 0, 0, 0)
"""A sort key in the drain's order, for a job that goes before every task."""

LAST_SORT_KEY = TaskSortKey(10**9, 0, 0, 0)
"""A sort key after that of every task in the drain's order. It means that there is no job."""


class Drain(Run):
    """A run that does its jobs in the calling thread, one at a time and in an exact order.

    On S3, a drain gives up some exactness to save requests: it stays with a batch that it has
    begun, claims in the same write as a result, and checks a large join no more often than a worker
    does.

    Args:
        retries: whether to wait for tasks that this run postpones.
    """

    has_pool = False

    def __init__(
        self,
        queue: Queue,
        settings: Settings,
        registry: HandlerRegistry,
        hooks: TaskHooks,
        *,
        loop: Loop,
        retries: bool,
    ) -> None:
        self._loop, self._retries = loop, retries
        self._is_exact = bool(queue.immediate) or not url_of(queue.store).startswith("s3:")
        self._task_sort_keys: dict[str, tuple[Task, TaskSortKey]] = {}  # a cache, by task id
        self._batch_sort_keys: dict[str, TaskSortKey] = {}  # by entry key
        self._observed_batches: set[str] = set()
        self._checked_submits = len(loop.batches)
        self._held_back: dict[str, Candidate] = {}
        self._due_times: dict[str, float] = {}  # by entry key; kept only with `retries`
        self._expected_sort_key, self._rank = LAST_SORT_KEY, 0
        self._rival_bid: WorkerSortKey | None = None
        self._has_worked = False
        self.errors: dict[str, BaseException] = {}
        """The first exception of each task that this drain has run, by id."""
        self.failed: set[str] = set()
        """The ids of the tasks that have failed for good."""
        super().__init__(queue, settings, registry, hooks, drain_order=self)
        self._observers.insert(0, self._observe)  # first, since the claims ask for sort keys

    @contextmanager
    def started(self) -> Iterator[Drain]:
        """Register the worker, then poll once. When the block ends, release the worker's claims.

        A drain enforces no timeouts and makes no long waits.

        Raises:
            StoreError: if the store can't be reached.
        """
        with self._registered_as_worker(self.heartbeat.beat):
            try:
                self.poller.poll_once()
                yield self
                self.poller.raise_problem()
            finally:
                self._release_remaining_claims()

    def report(self) -> RunReport:
        """Return the counts of this drain, and how many tasks are left."""
        with self.dispatcher.scheduling() as scheduler:
            return self._report(scheduler.backlog().due)

    # --- for the loop

    def next_sort_key(self) -> TaskSortKey:
        """Poll if needed, and return the sort key (`TaskSortKey`) of this drain's next job."""
        if not self.lease.allows_claims(self._ledger.now()):
            self.heartbeat.beat()
        self._expected_sort_key = LAST_SORT_KEY
        if self.dispatcher.next_claim():
            return FIRST_SORT_KEY
        if self._has_missed_a_submit():
            self._checked_submits = len(self._loop.batches)
            self.poller.poll_once()
        self.poller.step()
        if self._has_dependency_checks():
            return FIRST_SORT_KEY
        with self.dispatcher.scheduling() as scheduler:
            while (first := scheduler.first()) and self._must_wait(first):
                self._held_back[first.entry.key] = first._replace(loaded=None)
                scheduler.batch_seen(first._replace(not_before=math.inf))
        self._expected_sort_key = self.sort_key_of_batch(first) if first else LAST_SORT_KEY
        return self._expected_sort_key

    def step(self, rank: int, rival: WorkerSortKey | None) -> bool:
        """Do one job. Return False if there is none.

        `rival` is the next job of another drain in the same loop. No task that sorts after it is
        started, and `rank` breaks a tie.
        """
        self._rank, self._rival_bid = rank, rival
        dispatcher = self.dispatcher
        is_chore_first = self._is_exact and not dispatcher.next_claim()
        chore = dispatcher.take_chore(math.inf) if is_chore_first else None
        job = chore or dispatcher.next(block=False) or dispatcher.take_chore(math.inf)
        if job is None:
            return False
        self.do(job)
        self._queue.hooks.run_pending()
        self._has_worked = True
        return True

    def poll_again(self) -> bool:
        """Poll, if a job was done since the last poll. Return whether there may be more to do."""
        free = [each for each in self._held_back.values() if not self._must_wait(each)]
        for each in free:
            with self.dispatcher.scheduling() as scheduler:
                scheduler.batch_seen(self._held_back.pop(each.entry.key))
        if free or not self._has_worked or self._rate_opens_in() <= RATE_RESERVATION_SECONDS:
            return bool(free)
        self._poll()
        return True

    def wait(self) -> bool:
        """Sleep until a rate limit lets a task start, or a nearly due task or a retry is due.

        Return False if there is nothing to wait for.
        """
        seconds = self._rate_opens_in()
        if seconds <= RATE_RESERVATION_SECONDS:  # a rate spaces even the first starts
            if seconds > -math.inf:
                self._ledger.store.clock.sleep(seconds + 0.0001)
            return True
        has_more = self._just_submitted.wait() or (self._retries and self._wait_for_postponed())
        if has_more:
            self._poll()
        return has_more

    # --- for the scheduler and the claims

    def sort_key_of(self, task: Task) -> TaskSortKey:
        """Return the sort key of a pending task in the drain's order."""
        known = self._task_sort_keys.get(task.id)
        if known and known[0] is task:
            return known[1]
        sort_key = self._loop.eager.sort_key_of(task)
        # The sort key of a unique or an eager task is settled only after its commit.
        if not (self._loop.eager.is_in_use or keys.is_derived_id(task.id)):
            self._task_sort_keys[task.id] = task, sort_key
        return sort_key

    def sort_key_of_batch(self, candidate: Candidate) -> TaskSortKey:
        """Return the sort key of a batch's next task; for an unread batch, the lowest possible."""
        if known := self._batch_sort_keys.get(candidate.entry.key):
            return known
        return self._loop.eager.earliest_virtual_sort_key(
            earliest_sort_key_in_batch(candidate.entry, candidate.modified)
        )

    def may_claim_next(self, batch: Batch, *, with_result: bool) -> bool:
        """Return whether the write of a batch may claim its next task."""
        sort_key = self._update_batch_sort_key(batch)
        is_outdated = self._has_dependency_checks() or self._has_missed_a_submit()
        if is_outdated or self._loop.eager.is_behind or self._is_held_back(batch.id, sort_key):
            return False
        may_change = with_result and self._is_exact
        if may_change and (batch.marks or self._has_hooks() or not self._loop.has_one_worker):
            return False  # dependents, hooks or other workers may have a more urgent task by then
        if not with_result and sort_key == self._expected_sort_key:
            return True
        with self.dispatcher.scheduling() as scheduler:
            first = scheduler.first()
        if first and first.entry.batch_id != batch.id and self.sort_key_of_batch(first) < sort_key:
            return False
        return self._rival_bid is None or (sort_key, self._rank) < self._rival_bid

    def note_entry_due_times(self, ready: Iterable[str]) -> None:
        """Remember when entries are due, so that a wait for a retry does not sleep past them."""
        for entry in map(keys.parse_entry, ready if self._retries else ()):
            if entry and not entry.is_waiting and entry.task_type in self._registry.handlers:
                self._due_times[entry.key] = entry.due

    def _observe(self, commit: Commit) -> None:
        for task, revision in commit.revisions:
            error = commit.errors.get(task.id) if revision.by == self._settings.id else None
            if error and error.is_failure:
                self.errors.setdefault(task.id, error.exception)
            self._task_sort_keys.pop(task.id, None)
            if revision.event == "failed":
                self.failed.add(task.id)
        for key in commit.dropped:
            self._batch_sort_keys.pop(key, None)
            self._due_times.pop(key, None)
        if commit.new.unfinished:
            self._observed_batches.add(commit.new.id)
            self._update_batch_sort_key(commit.new)
            self.note_entry_due_times([index.entry_of(commit.new).key])

    def _update_batch_sort_key(self, batch: Batch) -> TaskSortKey:
        pending = (each for each in batch.active if each.status is TaskStatus.PENDING)
        sort_key = min(map(self.sort_key_of, pending), default=LAST_SORT_KEY)
        entry = index.entry_of(batch)
        if not self._is_exact and sort_key.serial:
            sort_key = sort_key._replace(number=earliest_sort_key_in_batch(entry, EPOCH).number)
        self._batch_sort_keys[entry.key] = sort_key
        return sort_key

    def _must_wait(self, candidate: Candidate) -> bool:
        return self._is_held_back(candidate.entry.batch_id, self.sort_key_of_batch(candidate))

    def _is_held_back(self, batch_id: str, sort_key: TaskSortKey) -> bool:
        is_theirs = self._queue.immediate and self._loop.belongs_to_other_loop(batch_id)
        return is_theirs or self._loop.eager.is_not_yet_due(sort_key)

    def _has_dependency_checks(self) -> bool:
        """Return whether dependency checks must come before the next task.

        They need not in a drain on S3, which gives up the exact order to save requests.
        """
        return self._is_exact and self.dispatcher.dependency_checks.due_at() < math.inf

    def _has_missed_a_submit(self) -> bool:
        """Return whether a handler has submitted a batch whose commit this drain did not observe.

        That happens through another `Queue` object, which may use the same store.
        """
        batches = self._loop.batches
        while self._checked_submits < len(batches):
            if batches[self._checked_submits] not in self._observed_batches:
                return self._is_exact
            self._checked_submits += 1
        return False

    def _has_hooks(self) -> bool:
        owners = (self._hooks, *(each.hooks for each in self._registry.handlers.values()))
        return bool(self._queue.reporter.finished or self._queue.hooks.expired) or any(
            each.start or each.success or each.retry or each.failed or each.error or each.expired
            for each in owners
        )

    # --- waiting

    def _poll(self) -> None:
        self._has_worked = False
        while self.claims.count_batches_with_unwritten_results():
            if problem := self.claims.problem(only_persistent=True):
                raise problem
            self._ledger.store.clock.sleep(STORE_RETRY_SECONDS)
            self.claims.write_due_results()
        self.poller.poll_once()

    def _rate_opens_in(self) -> float:
        """Return in how many seconds a shared rate lets a task start."""
        if self.claims.problem():
            return math.inf
        with self.dispatcher.scheduling() as scheduler:
            # A rate has just opened if a task may start, or its lane needs a refill.
            if scheduler.first() or (backlog := scheduler.backlog()).needs_refill:
                return -math.inf
            return backlog.next_start_in

    def _wait_for_postponed(self) -> bool:
        """Sleep until a task that this drain has retried or rescheduled is due.

        The sleep ends earlier if another delayed task is due first. Return False if the drain has
        no such task left.
        """
        if not self._counter.postponed:
            return False
        task_id, due = min(self._counter.postponed.items(), key=itemgetter(1))
        now = self._ledger.now()
        wait = (due - now).total_seconds()
        if wait > 0:
            others = (each - now.timestamp() for each in tuple(self._due_times.values()))
            wait = min([wait, *(each for each in others if each > 5e-7)])
        else:  # it is due, and may be held back by a shared rate
            with self.dispatcher.scheduling() as scheduler:
                wait = scheduler.backlog().next_start_in + 0.0001
        if 0 < wait < math.inf:
            self._ledger.store.clock.sleep(wait)
        else:  # the last poll skipped it, so it is no longer ours; one more poll makes sure
            del self._counter.postponed[task_id]
        self.heartbeat.beat()
        return True
