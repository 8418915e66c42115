"""Lets the parts of a group share writes. Celery sends them one by one."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from functools import partial

from buquet.concurrency.hosts import is_caller_in_atomic, is_in_atomic_block
from buquet.concurrency.threads import new_thread
from buquet.contrib.celery.records import Call

MAX_WAITING_PARTS = 100

MAX_PART_WAIT_SECONDS = 0.1
"""A part waits for later ones for this long, or twice that at most. They may come from a slow
generator, or from one that waits for its own earlier parts."""

StoreCalls = Callable[[Sequence[Call]], None]


class Parts:
    """The parts of a group that Celery has sent, and that aren't stored yet."""

    def __init__(self, store_calls: StoreCalls) -> None:
        self._store_calls = store_calls
        self._calls: list[Call] = []
        self._error: Exception | None = None
        self._lock = threading.RLock()
        self._has_timer = False
        self._is_over = threading.Event()

    def add(self, call: Call) -> None:
        """Have a part stored soon. Raise the error of an earlier part, if there was one."""
        with self._lock:
            self._calls.append(call)
            if self._error or len(self._calls) >= MAX_WAITING_PARTS:
                self.store()
        if not self._has_timer:
            context = copy_context()
            context.run(is_caller_in_atomic.set, is_in_atomic_block())
            try:
                new_thread(partial(context.run, self._store_in_time), name="group").start()
                self._has_timer = True
            except RuntimeError:  # the system has no more threads, or Python is shutting down
                self.store()

    def store(self) -> None:
        """Store the waiting parts now, unless an earlier write has failed."""
        with self._lock:
            calls, self._calls = self._calls, []
            try:
                if self._error:
                    raise self._error
                if calls:
                    self._store_calls(calls)
            except Exception as error:
                self._error = error
                raise

    def close(self) -> None:
        """Store the last parts."""
        self._is_over.set()
        self.store()

    def _store_in_time(self) -> None:
        with suppress(Exception):  # the sender's next call raises it
            waiting = self._calls
            while not self._is_over.wait(MAX_PART_WAIT_SECONDS):
                with self._lock:
                    if self._calls is waiting:  # nothing has been stored since the last look
                        self.store()
                    waiting = self._calls


open_group: ContextVar[Parts | None] = ContextVar("buquet_celery_group", default=None)
"""The parts of the innermost group that this thread is sending."""


@contextmanager
def sending_group(store_calls: StoreCalls) -> Iterator[Parts]:
    """Collect the parts that the block sends. All are stored when it ends, also by an error."""
    outer = open_group.get()
    if outer:
        outer.store()
    parts = Parts(store_calls)
    open_group.set(parts)
    try:
        yield parts
    finally:
        # Celery's block is in a generator, which another context may close. `reset` would raise.
        open_group.set(outer)
        parts.close()
