"""Calls the hooks of expiries and sweeps outside the pool, whose threads may all be busy.

Expiries and sweeps may end thousands of tasks at once. They wait for slow hooks, because a stop
would have no time for a long backlog of calls.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from buquet.clock import Clock
from buquet.concurrency.threads import take_each
from buquet.events.hooks import HUNG_HOOK_SECONDS, MAX_TASKS_AWAITING_HOOKS, Call

THREAD_COUNT = 2
"""How many threads call hooks: few, since each may open a database connection, but enough that one
slow hook does not hold up the rest."""


class HookThreads:
    """A queue of each task's hook calls, which threads take from `calls_for_thread`."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._tasks: deque[Iterable[Call]] = deque()
        # The number of tasks that writes in progress are about to add.
        self._expected_tasks = 0
        # When each busy thread began the calls of its current task.
        self._begun_at: dict[object, float] = {}
        self._is_limiting = True
        self._is_closed = False
        lock = threading.RLock()
        self._has_calls = threading.Condition(lock)
        self._changed = threading.Condition(lock)
        self._emptied = threading.Condition(lock)

    def add(self, calls: Iterable[Call]) -> None:
        """Queue the calls for one task, which one thread makes in order."""
        with self._changed:
            self._tasks.append(calls)
            self._has_calls.notify()

    def wait_for_room(self, tasks: int = 0) -> None:
        """Wait until the backlog has room for more tasks, unless the hooks of all threads hang.

        Tasks must expire even then, since others may depend on them.
        """
        self._wait_while(lambda: self._is_full(tasks), self._changed, HUNG_HOOK_SECONDS)

    def wait_until_empty(self, patience: float) -> None:
        """Wait until no call is queued, or the hooks of all threads have hung for `patience`."""
        self._wait_while(lambda: bool(self._tasks), self._emptied, patience)

    def _wait_while(
        self, must_wait: Callable[[], bool], condition: threading.Condition, patience: float
    ) -> None:
        with condition:
            while self._is_limiting and must_wait():
                are_all_busy = len(self._begun_at) == THREAD_COUNT
                now = self._clock.monotonic()
                last_begun_at = max(self._begun_at.values()) if are_all_busy else now
                hung_at = last_begun_at + patience
                if now >= hung_at:
                    return
                condition.wait(hung_at - now)

    def _is_full(self, more: int) -> bool:
        waiting = self._expected_tasks + len(self._tasks)
        return waiting > 0 and waiting + more > MAX_TASKS_AWAITING_HOOKS

    @contextmanager
    def room_for(self, tasks: int) -> Iterator[None]:
        """Wait until the backlog has room for more tasks, and keep that room during their write."""
        with self._changed:
            if tasks:
                self.wait_for_room(tasks)
            self._expected_tasks += tasks
        try:
            yield
        finally:
            with self._changed:
                self._expected_tasks -= tasks
                self._changed.notify_all()

    def calls_for_thread(self) -> Iterator[Call]:
        """Yield calls for one thread to make, until `close` has been called and none is left.

        If that thread is replaced, its successor goes on with the same iterator.
        """
        caller = object()
        while calls := self._next_calls(caller):
            yield from calls

    def _next_calls(self, caller: object) -> Iterable[Call]:
        with self._changed:
            self._begun_at.pop(caller, None)
            while not (self._tasks or self._is_closed):
                self._has_calls.wait()
            self._begun_at[caller] = self._clock.monotonic()
            self._changed.notify_all()
            if len(self._tasks) == 1:
                self._emptied.notify_all()
            return self._tasks.popleft() if self._tasks else ()

    def release_writers(self) -> None:
        """End all waits for room, so that the writers notice that the worker is stopping."""
        with self._changed:
            self._is_limiting = False
            self._changed.notify_all()
            self._emptied.notify_all()

    def close(self) -> None:
        """Let the threads end once no call is left."""
        with self._changed:
            self._is_closed = True
            self._has_calls.notify_all()

    def take_remaining(self) -> list[Call]:
        """Remove and return the calls of the tasks that no thread has begun."""
        with self._changed:
            return [call for calls in take_each(self._tasks) for call in calls]
