"""Shares a few connections among all threads and queues of a process.

psycopg_pool doesn't suit, because it reconnects in the background, with growing pauses. A wrong
password would look like a timeout, and workers would stay idle for a while after an outage.
"""

import os
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any
from weakref import WeakValueDictionary

from buquet.store.heartbeats import is_heartbeat
from buquet.store.postgres.attempt import Attempt
from buquet.store.postgres.connection import Connection
from buquet.store.postgres.errors import READ_ONLY, RolledBack

MAX_IDLE_SECONDS = 60
"""Firewalls silently drop idle connections, so a request on an older one might hang."""


class _Lender:
    """Lends connections in order of arrival. With a semaphore, busy threads could starve others.

    A signal handler may raise an exception, or submit a task, at any point. So threads share no
    lock, each change is one atomic operation, and a connection that gets lost is simply replaced.
    """

    def __init__(self, parameters: Mapping[str, Any], size: int) -> None:
        self._parameters = parameters
        self._size = size
        self.spare: threading.Lock | None = None
        """Guards the one further connection that a slow attempt may open, if there is room."""
        self._idle: list[Attempt] = []
        self._line: list[threading.Lock] = []
        """A lock for each request to wait on. The first `size` requests may use a connection."""

    def lend[T](self, use: Callable[[Connection], T], timeout: float, now: float) -> T:
        # Not a context manager, whose `__exit__` could be interrupted before its first line.
        turn = threading.Lock()
        turn.acquire()
        try:
            try:
                self._join_line(turn, timeout)
                return self._use_connection(use, timeout, now)
            finally:
                self._leave_line(turn)
        except BaseException:
            self._leave_line(turn)  # in case the first call was interrupted
            raise

    def _join_line(self, turn: threading.Lock, timeout: float) -> None:
        self._line.append(turn)
        if turn not in self._line[: self._size] and not turn.acquire(timeout=timeout):
            raise TimeoutError("all connections of this process are busy")

    def _leave_line(self, turn: threading.Lock) -> None:
        # Without the GIL, `in` can miss a turn that moves up, which would keep its place for ever.
        try:  # noqa: SIM105 -- `suppress` would add three calls to each request
            self._line.remove(turn)
        except ValueError:  # it has left already
            pass
        for admitted in self._line[: self._size]:
            if admitted.locked():
                with suppress(RuntimeError):  # another thread has just released it
                    admitted.release()

    def _use_connection[T](self, use: Callable[[Connection], T], timeout: float, now: float) -> T:
        attempt = self._take_idle(now) or Attempt(self._parameters)
        attempt.used_at = now
        try:
            connection = attempt.wait(timeout)
        except TimeoutError:
            self._idle.insert(0, attempt)  # open connections are taken first
            raise
        try:
            result = use(connection)
        except BaseException as error:
            if isinstance(error, RolledBack) and error.sqlstate != READ_ONLY:
                self._idle.append(attempt)
            else:
                attempt.close()
                self.close_idle()  # after a failover, the others lead to the old server too
            raise
        self._idle.append(attempt)
        return result

    def _take_idle(self, now: float) -> Attempt | None:
        while attempt := self._pop_idle():
            if attempt.is_pending:  # an earlier try has timed out on it
                if spare := self.spare:
                    attempt.hedge(spare)
                return attempt
            is_recent = now - attempt.used_at < MAX_IDLE_SECONDS
            if is_recent and attempt.connection and attempt.connection.is_usable():
                return attempt
            attempt.close()
        return None

    def _pop_idle(self) -> Attempt | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None

    def close_idle(self) -> None:
        while attempt := self._pop_idle():
            attempt.close()


class Pool:
    """Up to `size` connections, which open on demand. One of them is reserved for heartbeats."""

    def __init__(self, parameters: Mapping[str, Any], size: int) -> None:
        self.has_pooler: bool | None = None
        """Whether the last response came through a pooler such as PgBouncer."""
        self.subscribers: list[Any] = []
        """The subscriptions that listen on the heartbeats' connection."""
        self.for_heartbeats = _Lender(parameters, 1)
        self._for_others = _Lender(parameters, size - 1)
        self._for_others.spare = threading.Lock()  # until heartbeats need their connection

    def lend[T](self, use: Callable[[Connection], T], timeout: float, now: float) -> T:
        """Call `use` with a connection. Wait `timeout` seconds for a turn, and again to connect."""
        if not is_heartbeat():
            return self._for_others.lend(use, timeout, now)
        self._for_others.spare = None
        try:
            return self.for_heartbeats.lend(use, timeout, now)
        finally:
            self._interrupt_subscribers()

    def close_idle(self) -> None:
        """Close the idle connections, except the one for heartbeats."""
        self._for_others.close_idle()

    def close(self) -> None:
        """Close the idle connections. The pool can still be used."""
        self.for_heartbeats.close_idle()
        self._for_others.close_idle()
        self._interrupt_subscribers()

    def _interrupt_subscribers(self) -> None:
        """Wake the subscribers, since their socket may have been read or closed."""
        for subscriber in list(self.subscribers):
            subscriber.interrupt()


_pools: WeakValueDictionary[object, Pool] = WeakValueDictionary()


def shared_pool(parameters: Mapping[str, Any], size: int) -> Pool:
    """Return this process's pool for a database."""
    key = (os.getpid(), frozenset(parameters.items()), size)
    return _pools.setdefault(key, Pool(parameters, size))
