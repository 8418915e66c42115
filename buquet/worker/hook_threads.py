"""Calls the hooks of expiries and sweeps outside the pool, whose threads may all be busy.

Expiries and sweeps may end thousands of tasks at once. If hooks are slow, the writing threads wait
for them, because a backlog of hook calls would be lost when the worker stops.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from buquet.clock import Clock
from buquet.events.hooks import Call

THREAD_COUNT = 2
"""How many threads call hooks: few, since each may open a database connection, but enough that one
slow hook does not hold up the rest."""

MAX_BACKLOG_SECONDS = 2.0
"""A writer waits if the backlog of hook calls, with its own, would take longer than this to run. If
the backlog is empty, the writer goes ahead however many calls it will add."""

HUNG_HOOK_SECONDS = 5.0
"""If no hook call has begun for this long, the hooks seem to hang. Threads that expire or sweep
then stop waiting for the backlog of calls to shrink, since tasks must still expire."""


class HookThreads:
    """A queue of hook calls, made by the threads that run `serve`."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._calls: deque[Call] = deque()
        self._expected_calls = 0  # from the writes in progress
        self._calls_begun = 0
        self._seconds_per_call = 0.1  # a moving average
        self._is_closed = False
        self._lock = threading.RLock()
        self._has_calls = threading.Condition(self._lock)
        self._has_room = threading.Condition(self._lock)

    def add(self, calls: Sequence[Call]) -> None:
        """Queue hook calls for the hook threads."""
        with self._has_calls:
            self._calls.extend(calls)
            self._has_calls.notify(len(calls))

    def wait_for_room(self, calls: int = 0) -> None:
        """Wait until the backlog has room for `calls` more calls, or the hooks seem to hang."""
        with self._has_room:
            begun, give_up_at = None, 0.0
            while self._is_backlog_full(calls) and not self._is_closed:
                now = self._clock.monotonic()
                if begun != self._calls_begun:
                    begun, give_up_at = self._calls_begun, now + HUNG_HOOK_SECONDS
                elif now >= give_up_at:
                    return
                self._has_room.wait(give_up_at - now)

    def _is_backlog_full(self, more: int) -> bool:
        waiting = self._expected_calls + len(self._calls)
        seconds = (waiting + more) * self._seconds_per_call
        return waiting > 0 and seconds > MAX_BACKLOG_SECONDS * THREAD_COUNT

    @contextmanager
    def reserve_room(self, calls: int) -> Iterator[None]:
        """Wait until the backlog has room for `calls` more, and keep that room during a write."""
        with self._has_room:
            self.wait_for_room(calls)
            self._expected_calls += calls
        try:
            yield
        finally:
            with self._has_room:
                self._expected_calls -= calls
                self._has_room.notify_all()

    def serve(self, after_each: Callable[[], None]) -> None:
        """Make the queued hook calls, until `close` has been called and the queue is empty."""
        while call := self._next_call():
            begun = self._clock.monotonic()
            try:
                call()
            finally:
                after_each()
            seconds = self._clock.monotonic() - begun
            self._seconds_per_call += 0.2 * (seconds - self._seconds_per_call)

    def _next_call(self) -> Call | None:
        with self._has_calls:
            self._has_room.notify_all()
            while not (self._calls or self._is_closed):
                self._has_calls.wait()
            self._calls_begun += 1
            self._has_room.notify_all()
            return self._calls.popleft() if self._calls else None

    def close(self) -> None:
        """Let the threads end once no call is left."""
        with self._has_calls:
            self._is_closed = True
            self._has_calls.notify_all()
            self._has_room.notify_all()

    def take_remaining(self) -> list[Call]:
        """Remove and return the calls that no thread has begun."""
        with self._has_calls:
            rest, self._calls = list(self._calls), deque()
            return rest
