"""Limits how long a store that fails or stalls can hold up a transaction and its commit.

The store is called in threads that can be abandoned, since its own timeouts don't cover DNS,
credentials or a server that has stopped answering.
"""

import math
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextvars import copy_context

from attrs import define

from buquet.client.queue import Queue
from buquet.clock import SystemClock
from buquet.concurrency.threads import call_in_thread
from buquet.errors import StoreError, StoreUnavailable, SubmitUnclear
from buquet.store.names import url_of

MAX_WAIT_SECONDS = 2.0
"""How long one transaction waits for store calls that don't succeed."""

CHECK_SHARE_WITH_LOCK = 3 / 8
"""The share of that time for a check, if other requests wait for the transaction meanwhile."""

CHECK_SHARE_IN_OUTAGE = 1 / 20
"""The share for a check if the store has just stalled, or each request would wait in turn."""

_clock = SystemClock()


def start_thread[T](function: Callable[[], T]) -> Future[T]:
    """Call a function in a daemon thread, with the caller's context."""
    return call_in_thread(copy_context().run, function, name="submit")


def has_workers(queue: Queue) -> bool:
    """Return whether another process could take over the calls to a queue."""
    return not queue.immediate and url_of(queue.store) != "memory:"


@define(eq=False)
class Patience:
    """The time that a transaction has lost to a queue's store. Calls that succeed cost none."""

    has_database_lock: bool = False
    """Whether the transaction keeps all others from writing, as it does on SQLite."""
    _lost_seconds: float = 0.0
    _has_missed_check: bool = False

    def check[T](self, queue: Queue, store_call: Callable[[], T]) -> T:
        """Like `ask`, for an answer that the transaction can do without. It gives up sooner."""
        share = CHECK_SHARE_WITH_LOCK if self.has_database_lock else 1
        if queue.intake.has_store_stalled():
            share = 0 if self._has_missed_check else CHECK_SHARE_IN_OUTAGE
        try:
            return self.start(queue, store_call, share)()
        except StoreUnavailable:
            self._has_missed_check = True
            raise

    def ask[T](self, queue: Queue, store_call: Callable[[], T]) -> T:
        """Call the store, and wait for its answer as `start` describes."""
        return self.start(queue, store_call)()

    def start[T](
        self, queue: Queue, store_call: Callable[[], T], share: float = 1
    ) -> Callable[[], T]:
        """Start to call the store, and return a function that waits for the answer.

        That function raises `StoreUnavailable` once the transaction's time, or its share, is up.
        """
        if not has_workers(queue):
            return store_call
        lost_before = self._lost_seconds
        seconds = min(MAX_WAIT_SECONDS - lost_before, MAX_WAIT_SECONDS * share)
        attempt = _Attempt(queue, seconds)
        future = start_thread(lambda: attempt.run(store_call)) if seconds > 0 else None

        def answer() -> T:
            while future and not future.done() and attempt.seconds_left > 0:
                wait([future], attempt.seconds_left)
            if not (future and future.done()):
                self._lost_seconds = max(self._lost_seconds, lost_before + seconds)
                if share >= CHECK_SHARE_WITH_LOCK:
                    queue.intake.store_stalled_at = _clock.monotonic()
                raise StoreUnavailable(
                    f"The store didn't answer within {MAX_WAIT_SECONDS:g} seconds."
                )
            if isinstance(future.exception(), StoreError | SubmitUnclear):
                lost = lost_before + seconds - attempt.seconds_left
                self._lost_seconds = max(self._lost_seconds, lost)
            return future.result()

        return answer


class _Attempt:
    """A call to the store. Its time starts again with each write, since it may take dozens."""

    def __init__(self, queue: Queue, seconds: float) -> None:
        self._queue = queue
        self._seconds = seconds
        self._ends_at = _clock.monotonic() + seconds

    @property
    def seconds_left(self) -> float:
        return self._ends_at - _clock.monotonic()

    def run[T](self, store_call: Callable[[], T]) -> T:
        thread_id = threading.get_ident()

        def note_write(_: object) -> None:
            if threading.get_ident() == thread_id:
                self._ends_at = _clock.monotonic() + self._seconds

        with self._queue.ledger.observed_by(note_write):
            answer = store_call()
        self._queue.intake.store_stalled_at = -math.inf
        return answer
