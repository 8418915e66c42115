"""The caller's side of the outbox: writes a row, and submits it just after the commit."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextvars import copy_context
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary

from attrs import evolve
from django.db import connections, transaction

from buquet.client.submit import build, resolve
from buquet.client.submit.build import Item
from buquet.clock import SystemClock
from buquet.contrib.django.outbox import table
from buquet.contrib.django.outbox.relay import Relay, each_row, is_outage
from buquet.contrib.django.site import get_queue
from buquet.core import keys
from buquet.core.model import Task, changed
from buquet.core.transitions import Facts
from buquet.errors import StoreUnavailable
from buquet.store.location import url_of

logger = logging.getLogger(__name__)

WAIT_SECONDS = 2.0
"""How long a transaction waits for stores, over all of its tasks."""

_clock = SystemClock()
_transactions: WeakKeyDictionary[Any, _Transaction] = WeakKeyDictionary()
"""The latest one of each connection."""


def has_outbox(database: str) -> bool:
    """Return whether a database has an outbox. Warn once if it only lacks the migration."""
    if database not in table.databases():
        return False
    if not (exists := table.exists(database)):
        _warn_of_missing_table(database)
    return exists


@cache
def _warn_of_missing_table(database: str) -> None:
    logger.warning("%s", table.missing(database))


def add(database: str, backend: str, item: Item, task_id: str | None) -> None:
    """Write a task to the outbox, and submit it after the commit."""
    queue, options, connection = get_queue(backend), item.options.copy(), connections[database]
    now = queue.store.clock.now()  # the store's own time may take a request
    # Middleware runs here, since a relay lacks the caller's context, such as its trace.
    with queue.intake.submission(options, item.task_type) as submission:
        item, terms = evolve(item, options=options), resolve.terms(options, now)
        row = table.write(database, backend, item, terms)
        if queue.intake.middleware:
            facts = Facts(now=now, by=queue.ledger.by)
            task = build.task(keys.task_id(row.batch_id, 0), item, terms, facts)
            submission.tasks = [changed(task, id=task_id or "")]
    current = _transactions.get(connection)
    if current is None or current.is_committed:
        current = _transactions[connection] = _Transaction(database)
    raises = not connection.in_atomic_block
    submit = partial(current.submit, backend, row.batch_id, row.pk, raises=raises)
    transaction.on_commit(submit, using=database)


class _Transaction:
    """The submits after one commit, which share a deadline."""

    def __init__(self, database: str) -> None:
        self.is_committed = False
        self._database = database
        self._seconds_left = WAIT_SECONDS
        self._failed_backends: set[str] = set()

    def submit(self, backend: str, batch_id: str, pk: int, *, raises: bool) -> None:
        """Submit a row, after any earlier ones with its key."""
        self.is_committed = True
        if backend in self._failed_backends:
            return
        queue, database = get_queue(backend), self._database
        has_no_workers = queue.immediate or url_of(queue.store) == "memory:"
        relay = Relay(database) if has_no_workers else Relay(database, self._in_time)
        rows = table.rows(database).filter(backend=backend, batch_id=batch_id, error="")
        # In a TestCase, rows whose callbacks were not run count as uncommitted.
        first = pk if connections[database].in_atomic_block else 0
        task = None
        try:
            for row in each_row(rows.filter(pk__range=(first, pk))):
                task = relay.submit(row, raises=raises and row.pk == pk)
        except Exception as error:
            if not is_outage(error):
                raise
            self._failed_backends.add(backend)
            logger.warning("Tasks stay in the outbox, for a worker or a sweep to submit: %s", error)
        if task and queue.immediate:
            queue.immediate.run([task])

    def _in_time(self, submit: Callable[[], Task | None]) -> Task | None:
        """Submit in a thread that can be left behind: no timeout covers DNS or credentials."""
        result: Future[Task | None] = Future()

        def run() -> None:
            try:
                result.set_result(submit())
            except Exception as error:  # noqa: BLE001 -- raised in the caller's thread
                result.set_exception(error)

        if self._seconds_left > 0:
            begun, target = _clock.monotonic(), partial(copy_context().run, run)
            threading.Thread(target=target, name="buquet-submit", daemon=True).start()
            wait([result], self._seconds_left)
            self._seconds_left -= _clock.monotonic() - begun
        if not result.done():
            raise StoreUnavailable(f"The store took over {WAIT_SECONDS:g} seconds for one commit.")
        return result.result()
