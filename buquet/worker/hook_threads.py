"""Calls the hooks of expiries and sweeps outside the pool, whose threads may all be busy.

Those writes may come by the thousand. If hooks are slow, the writers wait for them: a backlog of
hooks would be lost when the worker stops.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence

from buquet.client.hooks import Call

THREADS = 2
"""Few, since each may open a database connection. One slow hook does not hold up the rest."""

MOST_WAITING = 8
"""With more calls waiting, a writer waits before its next batch."""

LONGEST_WAIT = 5.0
"""It goes on if no call has begun for so many seconds: tasks must expire even if hooks hang."""


class HookThreads:
    """The calls that wait for the threads, which each run `serve`."""

    def __init__(self) -> None:
        self._calls: deque[Call] = deque()
        self._lock = threading.RLock()
        self._has_calls = threading.Condition(self._lock)
        self._has_room = threading.Condition(self._lock)
        self._begun = 0
        self._is_closed = False

    def add(self, calls: Sequence[Call]) -> None:
        """Queue calls."""
        with self._has_calls:
            self._calls.extend(calls)
            self._has_calls.notify(len(calls))

    def wait_for_room(self) -> None:
        """Wait until few calls are left."""
        with self._has_room:
            begun = None
            while len(self._calls) > MOST_WAITING and not self._is_closed and begun != self._begun:
                begun = self._begun
                self._has_room.wait(LONGEST_WAIT)

    def serve(self, after_each: Callable[[], None]) -> None:
        """Make calls until `close` has been called and none is left."""
        while call := self._next():
            try:
                call()
            finally:
                after_each()

    def _next(self) -> Call | None:
        with self._has_calls:
            while not (self._calls or self._is_closed):
                self._has_calls.wait()
            self._begun += 1
            if len(self._calls) <= 1:
                self._has_room.notify_all()
            return self._calls.popleft() if self._calls else None

    def close(self) -> None:
        """Let the threads end once no call is left."""
        with self._has_calls:
            self._is_closed = True
            self._has_calls.notify_all()
            self._has_room.notify_all()

    def take_rest(self) -> list[Call]:
        """Remove and return the calls that no thread has begun."""
        with self._has_calls:
            rest, self._calls = list(self._calls), deque()
            return rest
