"""Connects in threads, since `connect_timeout` is coarse and doesn't cover DNS lookups."""

import threading
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from buquet.concurrency.fork import holding_off_forks
from buquet.concurrency.threads import start_thread
from buquet.store.postgres.connection import Connection

DEFAULTS = {"connect_timeout": 10, "fallback_application_name": "buquet"}

SHORTEST_CONNECT_TIMEOUT_SECONDS = 2
"""psycopg rounds lower values up to this one."""


class Attempt:
    """An attempt to connect, which the next request can take over, and then its connection."""

    def __init__(self, parameters: Mapping[str, Any]) -> None:
        self.used_at = 0.0
        self._parameters = {**DEFAULTS, **parameters, "client_encoding": "UTF8"}
        self._outcomes: list[Connection | Exception] = []
        """Only the first outcome counts."""
        self._first_thread_ended = threading.Event()
        # Not a Future, whose own lock can stay held after an exception from a signal handler.
        self._finished = threading.Lock()
        self._finished.acquire()
        start_thread(self._connect, name="connect", daemon=True)

    @property
    def is_pending(self) -> bool:
        """Whether it has neither connected nor failed yet."""
        return not self._outcomes

    @property
    def connection(self) -> Connection | None:
        """The connection, once there is one."""
        if self._outcomes and isinstance(self._outcomes[0], Connection):
            return self._outcomes[0]
        return None

    def wait(self, timeout: float) -> Connection:
        """Return the connection, or raise the attempt's error or `TimeoutError`."""
        if self.is_pending and not self._finished.acquire(timeout=timeout):
            raise TimeoutError("no response while connecting")
        outcome = self._outcomes[0]
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def hedge(self, spare: threading.Lock) -> None:
        """Also connect in a second thread, which starts with the next host if there is one.

        The first thread carries on, because a database that is waking up looks like a silent one.
        The second holds the lock `spare` while both may be connected, and does nothing without it.
        """
        start_thread(partial(self._connect_again, spare), name="connect", daemon=True)

    def close(self) -> None:
        """Close the connection, now or as soon as it opens."""
        self._finish(ConnectionAbortedError())
        if connection := self.connection:
            connection.close()

    def _connect(self) -> None:
        try:
            self._finish(_open(self._parameters))
        except Exception as error:  # noqa: BLE001 -- raised in the thread that waits
            self._finish(error.with_traceback(None))  # its frames hold the password
        self._first_thread_ended.set()

    def _connect_again(self, spare: threading.Lock) -> None:
        if not spare.acquire(blocking=False):
            return
        with suppress(Exception):  # the first thread may still succeed, or will report its error
            self._finish(_open(_hedging_parameters(self._parameters)))
            self._first_thread_ended.wait()
        spare.release()

    def _finish(self, outcome: Connection | Exception) -> None:
        self._outcomes.append(outcome)
        if outcome is self._outcomes[0]:
            self._finished.release()
        elif isinstance(outcome, Connection):
            outcome.close()


def _open(parameters: Mapping[str, Any]) -> Connection:
    # A child that is forked during a TLS handshake may inherit a lock of OpenSSL, and hang.
    with holding_off_forks():
        return Connection.connect(**parameters)


def _hedging_parameters(parameters: Mapping[str, Any]) -> dict[str, Any]:
    changed = {**parameters, "connect_timeout": SHORTEST_CONNECT_TIMEOUT_SECONDS}
    for name in changed.keys() & {"host", "hostaddr", "port"}:
        first, *others = changed[name].split(",")
        changed[name] = ",".join([*others, first])
    # Otherwise, a replica could take the place of a primary that is only slow.
    if changed.get("target_session_attrs", "any") == "any":
        changed["target_session_attrs"] = "read-write"
    return changed
