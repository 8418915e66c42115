"""Runs an attempt through Celery's tracer, and turns its end into the task's outcome."""

from __future__ import annotations

import logging
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from attrs import frozen
from celery import states
from celery.app import trace
from celery.app.task import Context
from celery.exceptions import Reject, SoftTimeLimitExceeded, WorkerLostError

from buquet.concurrency.shield import shielded
from buquet.contrib.celery import chords, failures, records
from buquet.contrib.celery.attempt import Attempt, running
from buquet.contrib.celery.backend import Backend
from buquet.contrib.celery.encoding import encode
from buquet.contrib.celery.failures import CHORD_JOIN
from buquet.contrib.celery.request_fields import HOSTNAME, request_of
from buquet.core.model import Task
from buquet.core.texts import count
from buquet.errors import (
    HandlerOutdated,
    InvalidPayload,
    PermanentError,
    RescheduleError,
    RetryableError,
    mark_as_logged,
)
from buquet.worker import TaskContext
from buquet.worker.worker import in_isolated_child

CRASH_RETRIES = 3
"""How many times a task runs again because its worker was killed."""


@frozen(eq=False)
class TaskRunner:
    """The handler of one Celery task. It can be pickled, which an isolated child may need."""

    function: Any

    def __call__(self, _call: Any, context: TaskContext) -> Any:
        """Run an attempt, and return its state in Celery as the task's output."""
        function = self.function
        task = context.task
        allowed_kills = getattr(function, "buquet", {}).get("max_retries", CRASH_RETRIES)
        kills = failures.kill_count(task)
        if kills > allowed_kills and function.name != CHORD_JOIN:
            raise WorkerLostError(f"Its process has died {count(kills, 'time')}.")
        request = request_of(function, task)
        attempt = Attempt(function.app, context, request, request["id"])
        running.set(attempt)
        kwargs = request["kwargs"]
        if function.name != CHORD_JOIN:
            records.register(function.app, request["id"], task)  # it may be a resubmitted copy
        elif header := chords.finished_header(attempt):
            kwargs = kwargs | {"result": header}
        else:
            return None
        state, error = _trace(function, request, kwargs)
        _raise_unless_completed(attempt, function, state, error)
        return attempt.meta


def _trace(function: Any, request: dict[str, Any], kwargs: Any) -> tuple[str, Any]:
    """Call a task with all of Celery's hooks. Return its state, and the exception if it has one."""
    _, soft_limit = request.get("timelimit") or (None, None)
    soft_limit = soft_limit or function.soft_time_limit or function.app.conf.task_soft_time_limit
    call = request["id"], request["args"], kwargs, request
    try:
        with _soft_time_limit(soft_limit):
            info = trace.trace_task(function, *call, app=function.app, hostname=HOSTNAME).info
    except Reject as error:
        return states.REJECTED, error
    return (info.state, info.retval) if info else (states.SUCCESS, None)


def _raise_unless_completed(attempt: Attempt, function: Any, state: str, error: Any) -> None:
    if attempt.retry_delay is not None:
        retry = failures.Retry(str(error or "Retry"), delay=attempt.retry_delay)
        mark_as_logged(retry)
        raise retry from getattr(error, "exc", None)
    if state == states.REJECTED:
        if error.requeue:
            raise RescheduleError(1)
        failures.store_error(function.backend, Context(attempt.request), error)
        failures.send_signals(function, Context(attempt.request), error)
    elif state != states.FAILURE:
        return
    # Celery has stored a failure, so buquet must not run the task again.
    if isinstance(error, RetryableError | RescheduleError | HandlerOutdated):
        error = PermanentError(repr(error))
    if state == states.FAILURE and (isinstance(error, function.throws or ()) or _can_celery_log()):
        mark_as_logged(error)
    _report_handled_failure(attempt)
    raise error


def _report_handled_failure(attempt: Attempt) -> None:
    """Leave the progress report that `has_celery_handled_failure` looks for."""
    attempt.context.report_progress(0, states.FAILURE)
    with suppress(InvalidPayload):  # a state that is too large is in the note
        if attempt.meta:
            data = encode(decode(attempt.meta) | {"traceback": None})
            attempt.context.report_progress(0, states.FAILURE, data=data)


def _can_celery_log() -> bool:
    """Return whether Celery's errors reach a log handler. `dictConfig` may have disabled them."""
    logger: logging.Logger | None = logging.getLogger(trace.__name__)
    if logger and not logger.isEnabledFor(logging.ERROR):
        return False
    while logger:
        if not all(isinstance(handler, logging.NullHandler) for handler in logger.handlers):
            return True
        logger = logger.parent if logger.propagate else None
    return False


@contextmanager
def _soft_time_limit(seconds: float | None) -> Iterator[None]:
    """Raise `SoftTimeLimitExceeded` in this thread, in the same way as a timeout of buquet's."""
    if not seconds:
        yield
        return
    shield = shielded()
    thread_id = threading.get_ident()
    lock = threading.Lock()
    is_over = threading.Event()
    can_signal = in_isolated_child.is_set()
    if can_signal:
        signal.signal(signal.SIGUSR1, lambda *_: None)

    def interrupt() -> None:
        with lock:
            if not is_over.is_set():
                is_over.set()
                shield.interrupt(SoftTimeLimitExceeded)
                if can_signal:  # the exception can't arrive until a system call returns
                    signal.pthread_kill(thread_id, signal.SIGUSR1)

    timer = threading.Timer(seconds, interrupt)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        with suppress(SoftTimeLimitExceeded), shield, lock:  # it is too late for the exception
            is_over.set()
            timer.cancel()


def report_end(function: Any, task: Task) -> None:
    """Tell Celery about a task that has expired, was cancelled, timed out or lost its workers."""
    error = failures.unhandled_error(task)
    # A change of a schedule cancels the runs that it had stored ahead of their time.
    is_withdrawn = task.scheduled_for and task.cancelled_at and not task.attempt
    if error is None or is_withdrawn:
        return
    request = Context(request_of(function, task))
    if function.name == CHORD_JOIN:
        failures.fail_chord(function.app, request, error)
        return
    # buquet's own backend reads the state from the task.
    if request.chain or request.errbacks or not isinstance(function.backend, Backend):
        failures.store_error(function.backend, request, error)
    failures.send_signals(function, request, error)
