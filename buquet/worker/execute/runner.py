"""Runs one attempt, and turns its result or error into the task's outcome."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from datetime import timedelta
from functools import partial

from attrs import define, field

from buquet.client.queue import Queue
from buquet.core import times, transitions
from buquet.core.commit import AttemptError
from buquet.core.model import Task
from buquet.core.transitions import Transition
from buquet.errors import (
    BuquetError,
    CancelledError,
    ConfigurationError,
    HandlerOutdated,
    InvalidOptions,
    PermanentError,
    RescheduleError,
    StoreUnavailable,
    retry_delay,
)
from buquet.events.hooks import current_task, is_ctrl_c
from buquet.events.reporter import NO_THREAD
from buquet.handlers.hooks import Hook
from buquet.values.problems import Output, warn
from buquet.worker.dispatcher import Dispatcher
from buquet.worker.execute.context import Middleware, call_handler
from buquet.worker.execute.isolation.children import Aborted, Child, ChildPool
from buquet.worker.execute.processes import end_if_forked
from buquet.worker.execute.tracebacks import describe, exc_info, traceback_of
from buquet.worker.execute.watchdog import TimedAttempt, Watchdog
from buquet.worker.handlers import HandlerRegistry
from buquet.worker.jobs import Claim, Lease, Outcome, released
from buquet.worker.messages import Reason

logger = logging.getLogger(__name__)

INPUT_AGAIN = timedelta(seconds=5)
"""How long a task waits if its large input could not be read because the store was unavailable."""


@define(eq=False)
class Runner:
    """Runs attempts with the handlers of a registry."""

    _queue: Queue
    _registry: HandlerRegistry
    _dispatcher: Dispatcher
    _lease: Lease
    """The worker's lease. No handler starts once it has lapsed."""
    _watchdog: Watchdog
    """Limits the time of attempts."""
    _on_start: list[Hook]
    _middleware: list[Middleware]
    """The middleware around each attempt, outermost first."""
    _defers: bool = True
    """Whether a task may wait for a worker with newer code. In a test, none will come."""
    _children: ChildPool | None = None
    """The processes for isolated handlers. Without them, these run like any other."""
    _pid: int = field(factory=os.getpid, init=False)

    def run(self, claim: Claim) -> Outcome | None:
        """Run one attempt. Whatever it raises becomes an outcome.

        Returns:
            The outcome for the task; None if the attempt was abandoned while it ran.

        Raises:
            KeyboardInterrupt: on Ctrl-C, if the handler runs in the main thread.
        """
        try:
            return self._run(claim)
        except BaseException as error:
            end_if_forked(self._pid, error)
            if is_ctrl_c(error):
                raise
            transition = partial(
                transitions.retry, error=describe(error), trace=traceback_of(error)
            )
            return _raised(claim, transition, error)

    def _run(self, claim: Claim) -> Outcome | None:
        try:  # first, since reading a large input may take beyond the deadline
            task = claim.task = self._queue.ledger.payloads.fill(claim.task)
        except StoreUnavailable as error:
            logger.warning("Task %s has to wait for its input: %s", claim.task.id, error)
            return Outcome(claim, partial(transitions.release, delay=INPUT_AGAIN))
        except BuquetError as error:
            return self._outcome_of(error, claim)
        if self._children is not None and self._registry.handler_of(task).options.get("isolate"):
            return self._attempt_in_child(claim, self._children)
        return self._attempt(claim, self._call_in_time)

    def _attempt_in_child(self, claim: Claim, children: ChildPool) -> Outcome | None:
        try:  # first, since starting one may take beyond the deadline
            child = children.take()
        except ConfigurationError as error:
            if children.is_closed:
                return released(claim)
            return _deferred(claim, error)
        try:
            return self._attempt(claim, partial(self._call_in_child, child))
        finally:
            children.give_back(child)

    def _attempt(
        self, claim: Claim, call: Callable[[TimedAttempt], Transition | BaseException]
    ) -> Outcome | None:
        task, latest = claim.task, self._queue.ledger.latest()
        if claim.cancel_requested:  # a release cancels it, and gives back the attempt
            return Outcome(claim, transitions.release)
        if task.is_expired_at(latest):
            return Outcome(claim, partial(transitions.expire, reason=NO_THREAD, cause="backlog"))
        if claim.lease_lost or self._lease.has_lapsed(latest) or self._is_paused(claim):
            return released(claim)
        self._queue.hooks.collect(
            self._on_start + self._registry.handler_of(task).hooks.start, task
        )
        clock = self._queue.ledger.store.clock
        begun = clock.monotonic()
        attempt = TimedAttempt(claim)
        # No variable here may hold an error: its traceback leads back to this frame, and all that
        # the handler had in its hands would have to wait for the garbage collector.
        return self._end(attempt, call(attempt), clock.monotonic() - begun)

    def _is_paused(self, claim: Claim) -> bool:
        if not self._queue.ledger.control.last.paused:
            return False
        with self._dispatcher.scheduling() as scheduler:
            return scheduler.verdict(claim.kind).reason is Reason.PAUSED

    def _end(
        self, attempt: TimedAttempt, result: Transition | BaseException, seconds: float
    ) -> Outcome | None:
        """Return the outcome for a task, given its transition or what its handler raised."""
        claim, task = attempt.claim, attempt.claim.task
        problem = result if isinstance(result, BaseException) else None
        end_if_forked(self._pid, problem)
        if problem is not None and is_ctrl_c(problem):
            raise problem
        if isinstance(problem, Aborted):
            return released(claim)
        if attempt.is_abandoned:
            logger.warning(
                "Task %s (%s) ended after it had been abandoned: its result is dropped.",
                task.id,
                task.name,
            )
            return None
        self._registry.usage.note_duration(task.kind, seconds)
        if attempt.is_interrupted:
            return self.timed_out(claim)
        if isinstance(result, BaseException):
            return self._outcome_of(result, claim)
        return Outcome(claim, result)

    def _call_in_time(self, attempt: TimedAttempt) -> Transition | BaseException:
        """Call the handler with a time limit; return the task's transition, or what was raised."""
        try:
            self._watchdog.arm(attempt, self.timeout_of(attempt.claim.task))
            try:
                return self._call(attempt.claim)
            finally:
                self._watchdog.disarm(attempt)
        except BaseException as error:  # noqa: BLE001 -- SystemExit is the handler's failure too
            # Again, for a timeout that arrived just after the handler had ended.
            self._watchdog.disarm(attempt)
            return error

    def timeout_of(self, task: Task) -> float:
        """Return how many seconds an attempt may run: as its task says, or else its handler."""
        return task.timeout_seconds or self._registry.handler_of(task).timeout_seconds

    def timed_out(self, claim: Claim) -> Outcome:
        """Return the outcome for a task whose attempt ran too long."""
        error = TimeoutError(
            f"it ran for longer than {times.count_seconds(self.timeout_of(claim.task))}"
        )
        return self._failed(claim, error, text=f"timeout: {error}.")

    def _call(self, claim: Claim) -> Transition:
        handler = self._registry.handler_of(claim.task)
        output = call_handler(handler, claim, self._queue, self._middleware)
        return self._completed(claim.task, output)

    def _completed(self, task: Task, output: Output) -> Transition:
        if output.losses:
            warn(self._registry.handler_of(task).name, output.losses, may_raise=False)
        return partial(transitions.complete, output=output.value, note=output.note)

    def _call_in_child(self, child: Child, attempt: TimedAttempt) -> Transition | BaseException:
        """Call the handler in a child process; return the task's transition, or the exception."""
        task = attempt.claim.task
        token = current_task.set(task)  # for the log records that the child forwards
        try:
            return self._completed(task, child.run(attempt, self.timeout_of(task)))
        except BaseException as error:  # noqa: BLE001 -- SystemExit is the handler's failure too
            return error
        finally:
            current_task.reset(token)

    def _outcome_of(self, error: BaseException, claim: Claim) -> Outcome:
        if isinstance(error, CancelledError):
            return Outcome(claim, transitions.give_in)
        if isinstance(error, HandlerOutdated):
            if self._defers:
                return _deferred(claim, error)
            error = PermanentError(str(error))
        if isinstance(error, RescheduleError):
            try:
                return _raised(claim, _reschedule(error), error, is_failure=False)
            except InvalidOptions as refusal:
                error = PermanentError(str(refusal))
        handler = self._registry.handler_of(claim.task)
        return self._failed(claim, error, text=describe(error, handler.name))

    def _failed(self, claim: Claim, error: BaseException, *, text: str) -> Outcome:
        may_retry = self._registry.handler_of(claim.task).is_worth_a_retry(error)
        delay = retry_delay(error)
        transition = partial(transitions.retry, delay=delay) if may_retry else transitions.fail
        return _raised(claim, partial(transition, error=text, trace=traceback_of(error)), error)


def _raised(
    claim: Claim, transition: Transition, error: BaseException, *, is_failure: bool = True
) -> Outcome:
    raised = AttemptError(claim.task, error, exc_info(error), logger.name, is_failure)
    return Outcome(claim, transition, error=raised)


def _deferred(claim: Claim, error: BaseException) -> Outcome:
    return _raised(claim, partial(transitions.defer, error=str(error)), error, is_failure=False)


def _reschedule(error: RescheduleError) -> Transition:
    delay = times.seconds(error.delay_seconds, what="delay_seconds")
    extend = times.seconds(error.extend_expiration_seconds or 0, what="extend_expiration_seconds")
    return partial(transitions.reschedule, delay=delay, extend=max(extend, timedelta(0)))
