"""Lets the parts of a group share writes. Celery sends them one by one."""

import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from functools import partial

from buquet.concurrency.hosts import is_caller_in_atomic, is_in_atomic_block
from buquet.concurrency.threads import new_thread, take_each
from buquet.contrib.celery.records import Call

MAX_WAITING_PARTS = 100
MAX_WAITING_CHUNKS = 20

MAX_PART_WAIT_SECONDS = 0.2
"""The longest that a part waits for later ones. Those may come from a slow generator, or from one
that waits for its own earlier parts."""

StoreCalls = Callable[[Sequence[Call]], None]


class Parts:
    """The parts of a group that Celery has sent, and that aren't stored yet.

    A thread stores each full chunk, so that the sender prepares the next while the store works.
    """

    def __init__(self, store_calls: StoreCalls) -> None:
        self._store_calls = store_calls
        self._calls: list[Call] = []
        self._chunks: deque[list[Call]] = deque()
        self._error: Exception | None = None
        self._lock = threading.RLock()
        self._write_lock = threading.RLock()
        self._has_thread = False
        self._is_over = False
        self._woken = threading.Event()

    def add(self, call: Call) -> None:
        """Have a part stored soon. Raise the error of an earlier part, if there was one."""
        with self._lock:
            self._calls.append(call)
            is_full = len(self._calls) >= MAX_WAITING_PARTS
        if self._error or not (self._has_thread or self._start_thread()):
            self.store()
        elif is_full:
            self._end_chunk()
            if len(self._chunks) > MAX_WAITING_CHUNKS:
                self._write_chunks()
            self._woken.set()

    def store(self) -> None:
        """Store all waiting parts now, unless an earlier write has failed."""
        self._end_chunk()
        self._write_chunks()

    def close(self) -> None:
        """Store the last parts."""
        self._is_over = True
        self._woken.set()
        self.store()

    def _end_chunk(self) -> None:
        with self._lock:
            if self._calls:
                self._chunks.append(self._calls)
            self._calls = []

    def _write_chunks(self) -> None:
        with self._write_lock:
            if self._error:
                raise self._error
            try:
                for chunk in take_each(self._chunks):
                    self._store_calls(chunk)
            except Exception as error:
                self._error = error
                raise

    def _start_thread(self) -> bool:
        context = copy_context()
        context.run(is_caller_in_atomic.set, is_in_atomic_block())
        with suppress(RuntimeError):  # the system has no more threads, or Python is shutting down
            new_thread(partial(context.run, self._keep_storing), name="group").start()
            self._has_thread = True
        return self._has_thread

    def _keep_storing(self) -> None:
        with suppress(Exception):  # the sender's next call raises it
            while not self._is_over:
                if not self._woken.wait(MAX_PART_WAIT_SECONDS):
                    self._end_chunk()
                self._woken.clear()
                self._write_chunks()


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
