"""Moves the cold shutdown of a prefork pool from Celery's signal handler into its event loop.

In the handler, Celery reads nothing from its children. It would take a call that finishes during a
soft shutdown for an interrupted one, and wait forever for a call whose start it hasn't read.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from celery.exceptions import WorkerTerminate
from celery.worker import state

from buquet.clock import SystemClock
from buquet.contrib.celery.delivery import in_flight

logger = logging.getLogger("celery.worker")

MIN_WAIT_SECONDS = 0.5
"""How long running calls get even without a soft shutdown. Otherwise, a call that Celery's tracer
has only just begun would fail before its first line."""

_clock = SystemClock()


class ColdShutdown:
    """The cold shutdown of one consumer.

    Args:
        consumer: Celery's consumer.
        stop_starting_calls: called in the signal handler, before anything else.
        has_stopped: returns whether all calls have ended, and their outcomes are stored.
        has_children: whether the pool is prefork. Other pools report without the event loop.
    """

    def __init__(
        self,
        consumer: Any,
        *,
        stop_starting_calls: Callable[[], None],
        has_stopped: Callable[[], bool],
        has_children: bool,
    ) -> None:
        self._consumer = consumer
        self._stop_starting_calls = stop_starting_calls
        self._has_stopped = has_stopped
        self._is_in_loop = has_children and consumer.hub is not None
        self._celery_wait = consumer.controller.wait_for_soft_shutdown
        self._has_begun = False
        self._order: WorkerTerminate | None = None
        self._wait_ends_at = 0.0

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Take over the steps of Celery's signal handler while the event loop runs."""
        self._consumer.controller.wait_for_soft_shutdown = self._begin
        try:
            yield
        finally:
            del self._consumer.controller.wait_for_soft_shutdown
            vars(self._consumer).pop("cancel_active_requests", None)
            vars(self._consumer.pool).pop("stop", None)

    def _begin(self) -> None:
        self._stop_starting_calls()
        if not self._is_in_loop:
            self._celery_wait()
            return
        self._has_begun = True
        self._consumer.cancel_active_requests = lambda: None
        self._consumer.pool.stop = lambda: None

    def maybe_shutdown(self, celery_check: Callable[[], None]) -> None:
        """Stand in for the check that Celery makes in each round of its event loop."""
        try:
            celery_check()
        except WorkerTerminate as order:
            if not self._has_begun:
                raise
            self._postpone(order)
        if self._order and self._has_waited_enough():
            state.should_terminate = self._order.code
            self._cancel_calls()
            raise self._order

    def _postpone(self, order: WorkerTerminate) -> None:
        state.should_terminate = None  # or Celery wouldn't store the failure of a time limit
        is_repeated = self._order is not None
        self._order = order
        soft_seconds = 0 if is_repeated else self._consumer.app.conf.worker_soft_shutdown_timeout
        if soft_seconds and in_flight:
            logger.warning("Initiating Soft Shutdown, terminating in %s seconds", soft_seconds)
        seconds = max(soft_seconds, MIN_WAIT_SECONDS)
        self._wait_ends_at = _clock.monotonic() + seconds
        self._consumer.hub.call_later(seconds, lambda: None)  # it wakes the loop

    def _has_waited_enough(self) -> bool:
        if self._has_stopped():
            return True
        # Celery can cancel a call only once it has read which child runs it.
        is_known = all(request.time_start for request in _running_requests())
        return is_known and _clock.monotonic() >= self._wait_ends_at

    def _cancel_calls(self) -> None:
        # Celery's own list of requests also has calls that have ended, or have been handed back.
        pool = self._consumer.pool
        for request in _running_requests():
            request.cancel(pool, emit_retry=not request.task.acks_late)
        type(pool).stop(pool)


def _running_requests() -> list[Any]:
    deliveries = in_flight.copy().values()
    return [each.request for each in deliveries if each.has_started() and not each.ended.is_set()]
