"""Calls databases and stores in threads that can be abandoned.

Their own timeouts don't cover everything: DNS, credentials, or a server that has stopped answering.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, wait
from contextvars import Context, copy_context
from typing import Any, TypeVar

from django.db import OperationalError, connections

from buquet.clock import SystemClock
from buquet.concurrency.threads import call_in_thread

T = TypeVar("T")

QUERY_TIMEOUT_SECONDS = 5.0
"""How long to wait for an outbox query, before skipping its database and going on with others."""

_clock = SystemClock()
_timed_out_query_by_database: dict[str, Future[Any]] = {}
"""The last query that timed out in each database, by alias. It may still be running."""


def start(function: Callable[[], T]) -> Future[T]:
    """Call a function in a daemon thread, with the caller's context."""
    return call_in_thread(copy_context().run, function, name="submit")


def start_query(
    database: str, query: Callable[[], T], seconds: float | None = None
) -> Callable[[], T]:
    """Start a query, and return a function that waits for its result.

    That function raises the query's error, or `OperationalError` on a timeout.
    """
    seconds = QUERY_TIMEOUT_SECONDS if seconds is None else seconds
    timeout_error = OperationalError(f"It did not answer within {seconds:g} seconds.")
    connection = connections[database]
    is_in_memory = connection.vendor == "sqlite" and connection.is_in_memory_db()
    if is_in_memory or connection.in_atomic_block:  # another thread would not see the same rows
        return query
    if (
        database in _timed_out_query_by_database
        and not _timed_out_query_by_database[database].done()
    ):
        raise timeout_error
    deadline = _clock.monotonic() + seconds
    future = start_outside_of_request(query)

    def answer() -> T:
        if not wait([future], max(deadline - _clock.monotonic(), 0)).done:
            _timed_out_query_by_database[database] = future
            raise timeout_error
        return future.result()

    return answer


def start_outside_of_request(function: Callable[[], T]) -> Future[T]:
    """Call a function in a thread, with new connections and without the caller's context."""

    def run() -> T:
        try:
            return function()
        finally:
            connections.close_all()

    return call_in_thread(Context().run, run, name="outbox")
