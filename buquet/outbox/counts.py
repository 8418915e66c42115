"""Counts the rows that wait in the outbox, for the metrics and the dashboard."""

from collections.abc import Iterable
from contextlib import suppress
from functools import partial

from buquet.client.queue import Queue
from buquet.core.backlog import OutboxCount
from buquet.events import lazy_metrics
from buquet.outbox import threads
from buquet.outbox.relay import Relay
from buquet.outbox.table import ROW_OVERDUE_AFTER
from buquet.store.names import url_of


def count_rows(relays: Iterable[Relay], queue: Queue) -> list[OutboxCount]:
    """Count a queue's rows in each database. One that fails or hangs gets its error instead."""
    if url_of(queue.store) == "memory:":  # it has no rows, and a test may have no database
        return []
    counts = []
    for relay in relays:
        try:
            counts.append(threads.start_query(relay.table, partial(_count, relay, queue))())
        except Exception as error:  # noqa: BLE001 -- of any driver, or of an app's listener
            counts.append(OutboxCount(relay.table.database, error=str(error) or repr(error)))
    return counts


def update_gauges(relay: Relay, queue: Queue) -> None:
    """Set the gauges of a database's outbox, with this thread's connection."""
    if metrics := lazy_metrics.load():
        with suppress(Exception):  # relaying reports a database that fails
            metrics.observe_outbox(_count(relay, queue))


def _count(relay: Relay, queue: Queue) -> OutboxCount:
    table = relay.table
    # Rows that name another store count too, since they are the ones that get stuck.
    ours = table.where()
    if foreign := relay.foreign_backends(queue):
        ours &= ~table.where(backend__in=foreign)
    if table.is_bypassed() or not (oldest := table.select(ours, "created_at", limit=1)):
        return OutboxCount(table.database)
    age = table.now() - oldest[0].created_at
    return OutboxCount(
        table.database,
        rows=sum(table.count_by_backend(ours).values()),
        oldest_seconds=max(age.total_seconds(), 0),
        is_overdue=age > ROW_OVERDUE_AFTER,
    )
