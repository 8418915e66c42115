"""Shares a few connections among all threads and queues of a process.

psycopg_pool doesn't suit, because it reconnects in the background, with growing pauses. A wrong
password would look like a timeout, and workers would stay idle for a while after an outage.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import contextmanager
from typing import Any
from weakref import WeakValueDictionary

from attrs import define

from buquet.contrib.postgres.connection import Connection
from buquet.contrib.postgres.errors import READ_ONLY, RolledBack
from buquet.store import is_heartbeat

MAX_IDLE_SECONDS = 60
"""Firewalls silently drop idle connections, so a request on an older one might hang."""


@define
class _Slot:
    """Holds one connection, or an attempt to connect, which the next request can take over."""

    attempt: Future[Connection] | None = None
    used_at: float = 0.0

    @property
    def connection(self) -> Connection | None:
        if self.attempt and self.attempt.done() and not self.has_failed:
            return self.attempt.result()
        return None

    @property
    def has_failed(self) -> bool:
        return bool(self.attempt and self.attempt.done() and self.attempt.exception())

    def close(self) -> None:
        if connection := self.connection:
            connection.close()


class _SlotQueue:
    """Lends slots in order of arrival. With a semaphore, busy threads could starve the others."""

    def __init__(self, size: int) -> None:
        self._lock = threading.RLock()  # a signal handler may submit a task
        self._idle = [_Slot() for _ in range(size)]
        self._waiting: deque[Future[_Slot]] = deque()

    @contextmanager
    def lend(self, timeout: float) -> Iterator[_Slot]:
        turn: Future[_Slot] = Future()
        try:
            with self._lock:
                if self._idle:
                    turn.set_result(self._idle.pop())
                else:
                    self._waiting.append(turn)
            if not (turn.done() or wait([turn], timeout).done):
                raise TimeoutError("all connections of this process are busy")
            yield turn.result()
        finally:
            with self._lock:
                if turn.done():
                    self._pass_on(turn.result())
                elif turn in self._waiting:
                    self._waiting.remove(turn)

    def _pass_on(self, slot: _Slot) -> None:
        if self._waiting:
            self._waiting.popleft().set_result(slot)
        elif slot.has_failed:  # if the server is full, the next request should use an open one
            self._idle.insert(0, slot)
        else:
            self._idle.append(slot)

    def close_idle(self) -> None:
        with self._lock:
            for slot in self._idle:
                slot.close()


class Pool:
    """Up to `size` connections, which open on demand. One of them is reserved for heartbeats."""

    def __init__(self, parameters: Mapping[str, Any], size: int) -> None:
        self._parameters = parameters
        self._for_heartbeats = _SlotQueue(1)
        self._for_others = _SlotQueue(size - 1)

    @contextmanager
    def connection(self, timeout: float, now: float) -> Iterator[Connection]:
        """Lend a connection. Wait up to `timeout` seconds for a slot, and as long to connect."""
        slots = self._for_heartbeats if is_heartbeat() else self._for_others
        with slots.lend(timeout) as slot:
            connection = slot.connection
            is_recent = now - slot.used_at < MAX_IDLE_SECONDS
            slot.used_at = now
            if not (connection and is_recent and connection.is_usable()):
                connection = self._connect(slot, timeout)
            try:
                yield connection
            except BaseException as error:
                if not isinstance(error, RolledBack) or error.sqlstate == READ_ONLY:
                    slot.close()
                    slots.close_idle()  # after a failover, the others lead to the old server too
                raise

    def _connect(self, slot: _Slot, timeout: float) -> Connection:
        if slot.attempt is None or slot.attempt.done():
            slot.close()
            slot.attempt = Connection.open_in_background(self._parameters)
        if not wait([slot.attempt], timeout).done:
            raise TimeoutError("no response while connecting")
        return slot.attempt.result()

    def close(self) -> None:
        """Close the idle connections. The pool can still be used."""
        self._for_heartbeats.close_idle()
        self._for_others.close_idle()


_pools: WeakValueDictionary[object, Pool] = WeakValueDictionary()


def shared_pool(parameters: Mapping[str, Any], size: int) -> Pool:
    """Return this process's pool for a database."""
    key = (os.getpid(), frozenset(parameters.items()), size)
    return _pools.setdefault(key, Pool(parameters, size))
