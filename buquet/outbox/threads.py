"""Calls databases in threads that can be abandoned.

Their own timeouts don't cover everything: DNS, or a server that has stopped answering.
"""

from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any

from buquet.clock import SystemClock
from buquet.outbox.table import Table

QUERY_TIMEOUT_SECONDS = 5.0
"""How long to wait for an outbox query, before skipping its database and going on with others."""

_clock = SystemClock()
_timed_out_query_by_database: dict[str, Future[Any]] = {}
"""The last query that timed out in each database. It may still be running."""


def start_query[T](
    table: Table, query: Callable[[], T], seconds: float | None = None
) -> Callable[[], T]:
    """Start a query, and return a function that waits for its result.

    That function raises the query's error, or `TimeoutError`.
    """
    if table.needs_callers_thread():
        return query
    seconds = QUERY_TIMEOUT_SECONDS if seconds is None else seconds
    timeout_error = TimeoutError(f"It did not answer within {seconds:g} seconds.")
    earlier_query = _timed_out_query_by_database.get(table.database)
    if earlier_query and not earlier_query.done():
        raise timeout_error
    deadline = _clock.monotonic() + seconds
    future = table.call_in_thread(query)

    def answer() -> T:
        if not wait([future], max(deadline - _clock.monotonic(), 0)).done:
            _timed_out_query_by_database[table.database] = future
            raise timeout_error
        return future.result()

    return answer
