"""One run of a worker: creates its parts, starts its threads, and stops them in order."""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import timedelta
from functools import partial
from itertools import count

from attrs import evolve

from buquet.client.prune import Pruner
from buquet.client.queue import Queue
from buquet.clock import Clock, Event
from buquet.concurrency.hosts import GREEN_LIBRARY_AT_IMPORT, green_library
from buquet.core.keys import batch_id_of_task
from buquet.errors import BuquetError, StoreError, StoreUnavailable, TooManyLostThreads
from buquet.events import metrics
from buquet.events.hooks import HookCall, HookCallers
from buquet.handlers.hooks import TaskHooks
from buquet.ledger.compare_and_set import FALSE_CONFLICT
from buquet.store.check import recheck_conditions
from buquet.sweeper import Sweeper
from buquet.worker.claim.claimed_batch import ClaimContext, ClaimedBatches
from buquet.worker.claim.claims import Claims
from buquet.worker.claim.read import read_and_claim
from buquet.worker.claim.shared_limits import SharedLimits
from buquet.worker.claim.write import write_waiting_results
from buquet.worker.dispatcher import Chore, Dispatcher, Job
from buquet.worker.execute.isolation.children import ChildPool
from buquet.worker.execute.processes import exit_if_forked
from buquet.worker.execute.runner import Runner
from buquet.worker.execute.watchdog import TimedAttempt, Watchdog
from buquet.worker.handlers import HandlerRegistry
from buquet.worker.health import HealthFile
from buquet.worker.heartbeat import Heartbeat
from buquet.worker.jobs import Claim, Lease, Outcome, must_run_alone, released
from buquet.worker.just_submitted import JustSubmitted
from buquet.worker.messages import Candidate, WaitReason
from buquet.worker.registration import Registration, first_record
from buquet.worker.report import RunReport
from buquet.worker.run import hook_threads
from buquet.worker.run.expiry import Expiry
from buquet.worker.run.hook_threads import HookThreads
from buquet.worker.run.outlook import Outlook
from buquet.worker.run.poller import Poller
from buquet.worker.run.threads import Group, Threads
from buquet.worker.settings import Settings

logger = logging.getLogger("buquet.worker.run")  # users filter their logs by this name

STORE_WAIT_SECONDS = 30.0
"""How long a starting worker waits for an unavailable store: long enough for a server to restart,
and short enough to report a mistyped endpoint soon."""

STORE_RETRY_SECONDS = 1.0
"""The pause between two tries to reach the store."""

FINAL_WRITES_SECONDS = 5.0
"""How long a stopping worker tries to write its last results."""

FINAL_WRITE_RETRY_SECONDS = 0.25
"""The pause between two tries to write the last results."""

MIN_STOP_STEP_SECONDS = 2.0
"""How long a stopping worker waits for a sweep, for hooks and for its heartbeat, each, even if the
grace period is over."""


class Run:
    """One run of a worker, from its first heartbeat to its last.

    Args:
        burst: whether the run ends when nothing is due.
        ends_at: when the run stops at the latest, in monotonic seconds.
        children: the processes for isolated handlers.
    """

    def __init__(
        self,
        queue: Queue,
        settings: Settings,
        registry: HandlerRegistry,
        hooks: TaskHooks,
        *,
        burst: bool,
        ends_at: float,
        children: ChildPool,
    ) -> None:
        self._queue, self._settings, self._children, self._burst = queue, settings, children, burst
        self._ledger, self._registry = queue.ledger, registry.only(settings.task_types)
        self._sweep_interval = None if burst else settings.sweep_interval
        self._pid, self._ends_at = os.getpid(), ends_at
        self._task_numbers = count(1)
        self._is_at_max_tasks = False
        self.is_stoppable = False
        """Whether the run reacts to `stop`. It does not during startup and shutdown hooks."""
        self._set_up_claiming(registry)
        self._set_up_threads(hooks)

    def _set_up_claiming(self, full_registry: HandlerRegistry) -> None:
        ledger, settings, sweeps = self._ledger, self._settings, bool(self._sweep_interval)
        # This lease has lapsed, so there are no claims before the first heartbeat.
        self.lease = Lease(settings.lease, ledger.now())
        self.dispatcher = Dispatcher(
            ledger,
            settings,
            self._registry,
            self.lease,
            sweeps=sweeps,
            burst=self._burst,
            ends_at=self._ends_at,
        )
        self.timer = self.dispatcher.timer
        poll_max = None if self._burst else settings.poll_max.total_seconds()
        record = evolve(first_record(self._queue, settings, full_registry), poll_max=poll_max)
        has_hooks = self._queue.reporter.has_expiry_hooks
        self._context = ClaimContext(
            worker_id=settings.id,
            ledger=ledger,
            dispatcher=self.dispatcher,
            registry=self._registry,
            lease=self.lease,
            limits=SharedLimits(ledger, self.dispatcher),
            batches=ClaimedBatches(),
            record=record,
            is_left_to_expiry_thread=lambda task_type: sweeps and has_hooks(task_type),
            on_write_error=self._recheck_store,
            is_burst=self._burst,
        )
        self.claims = Claims(self._context)
        self.poller = Poller(
            record=record,
            ledger=ledger,
            dispatcher=self.dispatcher,
            claims=self.claims,
            just_submitted=JustSubmitted(ledger),
            reads_doorbell=not self._burst,
            types_needing_no_warning=set(record.queue_by_type),
            health_file=HealthFile(settings.health_file) if settings.health_file else None,
        )

    def _set_up_threads(self, hooks: TaskHooks) -> None:
        queue, ledger, record = self._queue, self._ledger, self._context.record
        clock = ledger.store.clock
        self.threads = Threads(
            clock, self.timer, self._ends_at + self._settings.grace.total_seconds()
        )
        self.watchdog = Watchdog(clock, self._abandon)
        self._runner = Runner(
            queue=queue,
            registry=self._registry,
            lease=self.lease,
            watchdog=self.watchdog,
            hooks=hooks,
            children=self._children,
            is_paused=self._is_paused,
        )
        self.heartbeat = Heartbeat(ledger, record, self.lease, self.claims, self._recheck_store)
        self.registration = Registration(
            queue, self._settings, hooks, self.heartbeat, keeps_postponed=self._burst
        )
        self._hook_threads, self._stop_sweeps = HookThreads(clock), clock.event()
        self._expiry = Expiry(
            ledger, self.dispatcher, self._hook_threads, queue.reporter.has_expiry_hooks, record
        )

    def work(self, stop: Event) -> RunReport:
        """Work on threads until `stop` is set, the time is up or, in a burst, nothing is due.

        Raises:
            StoreError: if the store can't be used at the start, or, in a burst, at any time.
            TooManyLostThreads: if too many handlers do not react to their timeouts.
            BaseException: if a thread of the worker has died of it.
        """

        def should_stop() -> bool:
            is_over = self._is_at_max_tasks or not self.dispatcher.seconds_left()
            return stop.is_set() or is_over or self.threads.error is not None

        def first_beat() -> None:
            self._children.check(should_stop)
            clock = self._ledger.store.clock
            retry_until_available(self.heartbeat.beat, clock, stop, self._ends_at)

        with self._children, self.registration.registered(first_beat, self.claims.observe):
            try:
                self.is_stoppable = True
                self._start_threads()
                if self.heartbeat.control.has_schedules:  # this worker may end before it sweeps
                    self._plan_schedules()
                if self._burst and (age := self._settings.prune_after):
                    self.poller.is_pruning = True
                    self.threads.start(
                        Group.SWEEPS, partial(self._prune, age, should_stop), "prune"
                    )
                self.poller.run(should_stop, self.threads.start_scan, burst=self._burst)
            finally:
                self._stop()
                self.is_stoppable = False
            if self.threads.error is not None:
                raise self.threads.error
            if self._burst or self._ends_at < math.inf:  # before a shutdown hook closes the store
                return self._report(is_stopped=should_stop() if self._burst else stop.is_set())
        return self.registration.report(has_done_enough=self._is_at_max_tasks)

    def _report(self, *, is_stopped: bool) -> RunReport:
        """Return the report of a burst, or of a run with a time limit."""
        with self.dispatcher.scheduling() as scheduler:
            put_off = scheduler.burst_status().put_off
        # Those that this run has postponed are counted already.
        twice = sum(batch_id_of_task(each) in put_off for each in self.registration.postponed)
        report = self.registration.report(
            max(sum(put_off.values()) - twice, 0), has_done_enough=self._is_at_max_tasks
        )
        # A burst that was cut short may have left work, and has no time for more requests.
        due_at = (
            self._ledger.now()
            if is_stopped
            else Outlook(self._context, self._queue.schedules).next_due_at()
        )
        return evolve(report, next_due_at=due_at)

    def _prune(self, age: timedelta, should_stop: Callable[[], bool]) -> None:
        """Prune among a few thousand objects, unless some worker has done so within an hour."""
        try:
            Pruner(self._ledger, age).prune_in_turn(
                self._queue.schedules.plan, lambda: should_stop() or self.dispatcher.is_closed
            )
        except BuquetError as error:
            logger.warning("Could not prune; a later burst will retry: %s", error)
        self.poller.is_pruning = False
        self.timer.wake()

    def _recheck_store(self, error: BuquetError) -> None:
        """After a conflict on an unchanged object, end the run if the store has become unsafe.

        That happens on Ceph when versioning is turned on.
        """
        is_suspect = isinstance(error, StoreError) and error.code == FALSE_CONFLICT
        needs_check = is_suspect and self._settings.check and not self.threads.error
        if needs_check and (unsuitable := recheck_conditions(self._ledger.store)):
            self.threads.fail(unsuitable)

    def _is_paused(self, kind: str) -> bool:
        if not self.heartbeat.control.paused:
            return False
        with self.dispatcher.scheduling() as scheduler:
            return scheduler.verdict(kind).reason is WaitReason.PAUSED

    def do(self, job: Job) -> bool:
        """Do a job. Return False if this thread was abandoned meanwhile, and must end."""
        if isinstance(job, Claim):
            return self._run_task(job)
        self.heartbeat.read_control(self._ledger.store.clock.monotonic())  # before any claim
        if isinstance(job, Candidate):
            read_and_claim(self._context, job)
        elif isinstance(job, Chore):
            self.claims.chores.do(job, may_claim=True)
        return True

    def _run_task(self, claim: Claim) -> bool:
        number, most = next(self._task_numbers), self._settings.max_tasks
        if number == most:
            self._is_at_max_tasks = True
            self.timer.wake()
        claim.on_new_progress = self.heartbeat.wake
        is_one_too_many = most is not None and number > most
        outcome = released(claim) if is_one_too_many else self._runner.run(claim)
        if outcome is None:
            self.threads.note_abandoned_thread_ended()
            return False
        self._finish(outcome)
        del outcome  # its traceback leads back to this frame, and the cycle would keep both
        return True

    def _finish(self, outcome: Outcome) -> None:
        if not must_run_alone(outcome.claim.task):
            self.dispatcher.end_attempt(outcome.claim)  # first: the write claims for this thread
            self.claims.finish(outcome)
            return
        try:
            self.claims.finish(outcome)
        finally:  # other tasks may start only now
            self.dispatcher.end_attempt(outcome.claim)
            self.timer.wake()

    # --- begin and end

    def _start_threads(self) -> None:
        if green_library() != GREEN_LIBRARY_AT_IMPORT:  # a startup hook may have patched them
            logger.warning(
                "%s has patched threads after buquet was imported, so this worker may hang, or "
                "crash when it stops. Apply the patch before all imports, or only in the web "
                "server.",
                green_library(),
            )
        metrics.initialize_counters(self._registry.handlers)
        start, hooks, interval = self.threads.start, self._queue.hooks, self._sweep_interval
        outside_pool = self._hook_threads if interval else None
        hooks.workers[self._settings.id] = HookCallers(self.dispatcher.call_hooks, outside_pool)
        for _ in range(self._settings.threads):
            start(Group.POOL, self._do_jobs_until_closed)
        start(Group.GUARDS, partial(self.heartbeat.run, self.claims), "heartbeat")
        start(Group.GUARDS, partial(self.watchdog.run, hooks.warn_of_hung_hooks), "watchdog")
        if interval:
            sweeper = Sweeper(self._queue, threads=1, prune_after=self._settings.prune_after)
            sweep = partial(sweeper.run, self._stop_sweeps, interval=interval)
            start(Group.SWEEPS, sweep, "sweeper")
            start(Group.SWEEPS, self._expiry.run, "expiry")
            serve = partial(self._hook_threads.serve, partial(exit_if_forked, self._pid))
            for _ in range(hook_threads.THREAD_COUNT):
                start(Group.HOOKS, serve)

    def _stop(self) -> None:
        """Stop the worker. All steps share one grace period, and each runs even if one raises."""
        self.threads.begin_grace(self._settings.grace)
        steps: list[Callable[[], object]] = [
            self._settings.on_ending,
            self._stop_new_work,
            self._wait_for_running_tasks,
            self._children.close,  # before the release, or a peer could start their tasks too
            self._release_remaining_claims,
            partial(self.threads.join, Group.SWEEPS, at_least=MIN_STOP_STEP_SECONDS),
            self._finish_hooks,  # after the writes that end tasks
            self._stop_guards,  # late, since they protect running tasks and watch hooks
            self._finish_late_hooks,  # the heartbeat may have been writing a result
        ]
        with ExitStack() as stack:
            for step in reversed(steps):
                stack.callback(step)

    def _stop_new_work(self) -> None:
        """Stop claims, expiry and sweeps, and release the tasks that no thread has started."""
        unstarted = self.dispatcher.close()
        self._stop_sweeps.set()
        self._hook_threads.release_writers()
        self.claims.release(unstarted)

    def _wait_for_running_tasks(self) -> None:
        if not self.threads.join(Group.POOL) and (running := len(self.claims.all())):
            logger.warning("No longer waiting for running tasks. Released: %d.", running)

    def _release_remaining_claims(self) -> None:
        """Release all remaining claims, and wait a moment for writes in progress."""
        left = self.claims.all()
        for claim in left:
            claim.lease_lost = True
        clock = self._ledger.store.clock
        end = clock.monotonic() + FINAL_WRITES_SECONDS
        self.claims.release(left)
        while self.claims.count_batches_with_unwritten_results() and clock.monotonic() < end:
            clock.sleep(FINAL_WRITE_RETRY_SECONDS)
            self.claims.write_due_results(at_once=True)
        unwritten = self.claims.count_batches_with_unwritten_results()
        self.claims.forget()
        if not unwritten:
            self.claims.chores.finish()
        else:  # the store is unavailable, so chores would fail too
            logger.error(
                "Worker %s stopped with unsaved results; those tasks may run again after its "
                "lease expires. Batches left: %d.",
                self._settings.id,
                unwritten,
            )

    def _finish_hooks(self) -> None:
        """Wait for the remaining hook calls, and log how many the grace period has no time for."""
        hooks = self._queue.hooks
        hooks.workers.pop(self._settings.id, None)  # a hook that writes now calls its own hooks
        self._hook_threads.close()
        self.threads.start_or_call(Group.HOOKS, self._call_pending_hooks)
        self.threads.join(Group.HOOKS, at_least=MIN_STOP_STEP_SECONDS)
        left = [*self._hook_threads.take_remaining(), *hooks.take_pending()]
        log_lines = [call for call in left if not isinstance(call, HookCall)]
        for log in log_lines:
            log()
        skipped, running = len(left) - len(log_lines), hooks.running_hooks()
        if skipped or running:
            logger.error(
                "The grace period is over, and hooks are not done. Calls skipped: %d. Still "
                "running: %s. Make the hooks quicker, or the grace period longer.",
                skipped,
                ", ".join(running) or "none",
            )

    def _finish_late_hooks(self) -> None:
        if calls := self._queue.hooks.take_pending():
            self._queue.hooks.call_later(calls)
            self._finish_hooks()

    def _stop_guards(self) -> None:
        self.heartbeat.stop()
        self.watchdog.stop()
        self.threads.join(Group.GUARDS, at_least=MIN_STOP_STEP_SECONDS)
        metrics.observe_claims(self._settings.id, ())
        with suppress(StoreError):  # the list is only a hint
            if not self._ledger.store.shares_commits:
                self.heartbeat.save_recent_batches()

    # --- threads

    def _do_jobs_until_closed(self) -> None:
        """Do jobs until the dispatcher closes. Each pool thread runs this."""
        while self._do_next_job():
            self._call_pending_hooks()

    def _call_pending_hooks(self) -> None:
        try:
            self._queue.hooks.run_pending()
        finally:
            exit_if_forked(self._pid)

    def _do_next_job(self) -> bool:
        """Do the next job; return whether there may be more for this thread.

        This is a separate method so that no variable keeps a task's input alive while the thread
        waits for its next job.
        """
        job = self._next_job()
        return job is not None and self.do(job)

    def _next_job(self) -> Job | None:
        """Take the next job. Unless it is a claimed task, first write pending results."""
        if not self._ledger.store.shares_commits:
            return self.dispatcher.next()
        job = self.dispatcher.next(block=False)
        if not isinstance(job, Claim):
            write_waiting_results(self._context)
        return job or self.dispatcher.next()

    def _abandon(self, attempt: TimedAttempt) -> None:
        """Replace a thread that ignores its timeout. The new thread writes the attempt's result."""
        task = attempt.claim.task
        logger.warning(
            "The thread of task %s (%s) is not responding and was abandoned; it may still be "
            "running.",
            task.id,
            task.task_type,
        )
        attempt.claim.lease_lost = True

        def serve() -> None:
            self.heartbeat.counters["lost_threads"] += 1
            self._finish(self._runner.timed_out(attempt.claim))
            self._do_jobs_until_closed()

        self.threads.replace(attempt.thread, serve)
        if self.threads.lost > self._settings.threads:
            self.threads.fail(TooManyLostThreads(self.threads.lost))

    def _plan_schedules(self) -> None:
        if self._settings.sweep_interval is None and not self._burst:
            logger.warning(
                "This worker does not sweep, so schedules stop in a few minutes unless another "
                "process does. Set sweep_interval, or run `buquet sweeper`."
            )
        try:
            self._queue.schedules.plan()
        except BuquetError as error:  # it can run tasks all the same
            logger.warning("Recurring tasks could not be planned; a sweep will retry: %s", error)


def count_user_threads(settings: Settings, *, burst: bool) -> int:
    """Return how many threads of a run may each hold a connection to the user's database.

    They are the pool, the hook threads, and the thread that has imported the user's code and
    calls `run`.
    """
    sweeps = settings.sweep_interval is not None and not burst
    return settings.threads + (hook_threads.THREAD_COUNT if sweeps else 0) + 1


def retry_until_available(
    act: Callable[[], None], clock: Clock, stop: Event, ends_at: float
) -> bool:
    """Call `act`, and retry while the store is unavailable, but not beyond `ends_at`.

    Returns:
        Whether it was done. If not, `stop` was set first.

    Raises:
        StoreUnavailable: if the store is unavailable for too long.
        StoreError: at once, if waiting would not help.
    """
    end = min(clock.monotonic() + STORE_WAIT_SECONDS, ends_at - STORE_RETRY_SECONDS)
    while not stop.is_set():
        try:
            act()
        except StoreUnavailable as error:
            metrics.count_store_error("start")
            if clock.monotonic() >= end:
                raise
            logger.warning("The worker can't start yet, and will try again: %s", error)
            if stop.wait(STORE_RETRY_SECONDS) and ends_at < math.inf:
                raise  # a supervisor's time is up before its processes' time
        else:
            return True
    return False
