"""Runs a statement with a timeout, which psycopg's cursors don't offer."""

from __future__ import annotations

import selectors
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from typing import Any

import psycopg
from psycopg import pq
from psycopg.pq.abc import PGresult

from buquet.contrib.postgres.errors import RolledBack

Row = tuple[bytes, ...]

CONNECT_TIMEOUT_SECONDS = 10

_PRELUDE = b"""SELECT extract(epoch FROM clock_timestamp()),
    set_config('lock_timeout', $1, true),
    set_config('enable_sort', 'off', true),
    CASE current_setting('synchronous_commit')
        WHEN 'off' THEN set_config('synchronous_commit', 'local', true) END"""
"""Reads the server's time, and changes these settings for one transaction:

- The server doesn't notice when a waiting client leaves. Without a lock timeout, requests behind a
  locked table would use up all its connections.
- If the statistics predate a backlog, the planner would sort the whole backlog for each page of a
  listing, instead of following the index.
- With asynchronous commits, a server crash could lose a submit or undo a claim.
"""


class Connection(psycopg.Connection[Any]):
    """A connection that keeps no state between transactions, so that it works with PgBouncer."""

    def __del__(self, *_: Any) -> None:
        """Don't warn of an open connection. `pgconn` closes itself, except in a forked child."""

    @classmethod
    def open_in_background(cls, parameters: Mapping[str, Any]) -> Future[Connection]:
        """Connect in a thread, since `connect_timeout` is coarse and doesn't cover DNS lookups."""
        future: Future[Connection] = Future()
        defaults = {
            "connect_timeout": CONNECT_TIMEOUT_SECONDS,
            "fallback_application_name": "buquet",
        }
        settings: dict[str, Any] = {**defaults, **parameters, "client_encoding": "UTF8"}

        def connect() -> None:
            try:
                future.set_result(cls.connect(**settings))
            except Exception as error:  # noqa: BLE001 -- raised in the thread that waits
                future.set_exception(error.with_traceback(None))  # its frames hold the password

        try:
            threading.Thread(target=connect, name="buquet-connect", daemon=True).start()
        except RuntimeError:  # Python is exiting, and starts no more threads
            connect()
        return future

    def is_usable(self) -> bool:
        """Return False if either side has closed this idle connection, as after a restart."""
        return not (self.closed or self._is_ready(selectors.EVENT_READ, 0))

    def run(self, query: str, values: Sequence[bytes], timeout: float) -> tuple[float, list[Row]]:
        """Run a statement as one transaction, in one round trip. Return the server's time and rows.

        Raises:
            TimeoutError: if the connection is silent for `timeout` seconds.
            RolledBack: if the server reports an error.
            psycopg.Error: if the connection breaks.
        """
        libpq = self.pgconn
        libpq.enter_pipeline_mode()
        lock_timeout = 0.8 * timeout  # so that the server gives up first, with a clear outcome
        libpq.send_query_params(_PRELUDE, [b"%dms" % max(1000 * lock_timeout, 1)])
        formats = [pq.Format.BINARY] * len(values)
        libpq.send_query_params(query.encode(), values, None, formats, pq.Format.BINARY)
        libpq.pipeline_sync()
        while libpq.flush():
            self._wait(selectors.EVENT_READ | selectors.EVENT_WRITE, timeout)
        results = self._read_results(timeout)
        for result in results:
            if result.status == pq.ExecStatus.FATAL_ERROR:
                message = result.error_field(pq.DiagnosticField.MESSAGE_PRIMARY) or b""
                sqlstate = result.error_field(pq.DiagnosticField.SQLSTATE) or b""
                raise RolledBack(message.decode(errors="replace"), sqlstate.decode())
        prelude, statement = map(_rows_of, results)
        return float(prelude[0][0]), statement

    def _read_results(self, timeout: float) -> list[PGresult]:
        """Read up to the end of the transaction, since even the commit can fail."""
        results: list[PGresult] = []
        while self.pgconn.status == pq.ConnStatus.OK:
            if self.pgconn.is_busy():
                self._wait(selectors.EVENT_READ, timeout)
            elif result := self.pgconn.get_result():
                if result.status == pq.ExecStatus.PIPELINE_SYNC:
                    return results
                results.append(result)
        raise psycopg.OperationalError("the server closed the connection")

    def _wait(self, events: int, timeout: float) -> None:
        if not self._is_ready(events, timeout):
            raise TimeoutError(f"no response within {timeout:.1f} s")
        self.pgconn.consume_input()

    def _is_ready(self, events: int, timeout: float) -> bool:
        # The default, epoll, would take three more system calls for each wait.
        with getattr(selectors, "PollSelector", selectors.DefaultSelector)() as selector:
            selector.register(self.pgconn.socket, events)
            return bool(selector.select(timeout))


def _rows_of(result: PGresult) -> list[Row]:
    columns = range(result.nfields)
    return [
        tuple([result.get_value(row, column) or b"" for column in columns])
        for row in range(result.ntuples)
    ]
