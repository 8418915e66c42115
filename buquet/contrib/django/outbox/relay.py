"""Submits rows and deletes them. Relays take no locks: receipts make a repeat harmless."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from operator import call
from typing import Any

from attrs import frozen
from django.db import Error as DatabaseError
from django.utils import timezone

from buquet.client.submit import unique
from buquet.contrib.django.outbox import table
from buquet.contrib.django.outbox.receipts import Delivery
from buquet.contrib.django.site import get_queue
from buquet.core import keys, texts
from buquet.core.calls import is_call
from buquet.core.model import Task
from buquet.errors import (
    Contention,
    StoreError,
    StoreRefused,
    SubmitUnclear,
    UniqueConflict,
    UnknownDependency,
)

logger = logging.getLogger(__name__)

PAGE = 500
"""How many ids are read at a time. Rows are read one by one, since an input may be large."""

LONGEST_WAIT = timedelta(hours=1)
"""A refused row waits as long as it is old before its next try, up to this."""


def each_row(rows: Any) -> Iterator[Any]:
    """Yield the rows of a query in order, each as it is when its turn comes."""
    last = 0
    while page := list(rows.filter(pk__gt=last).values_list("pk", flat=True)[:PAGE]):
        for last in page:
            yield from rows.filter(pk=last)
        if len(page) < PAGE:
            return


@frozen
class Relay:
    """Moves rows from a database to their queues."""

    database: str
    run: Callable[[Callable[[], Task | None]], Task | None] = call
    """Runs the part of a submit that waits for the store."""

    def submit(self, row: Any, *, raises: bool = False) -> Task | None:
        """Submit a row, and return its task. One that is refused is kept, with its error.

        Args:
            row: the row.
            raises: delete a row that is refused, and raise its error.

        Raises:
            Exception: if the store or the database is down: see `is_outage`.
        """
        rows, key = table.rows(self.database), None
        this = rows.filter(pk=row.pk)
        try:
            queue = get_queue(row.backend)
            item, receipt = table.read(row, queue.intake)
            key, delivery = unique.key_of(item), Delivery(queue.ledger, item, receipt)
            with queue.hooks.called_after():
                while (task := self.run(delivery.submit)) is None:
                    if not this.update(name=row.name):  # a read could come from a stale replica
                        return None
        except Exception as error:
            if is_outage(error):
                raise
            if isinstance(error, UnknownDependency) and _is_waiting(error.task_id):
                return None
            if raises:
                this.delete()
                raise
            # To wait until an idempotency key lapses would do what the key is there to prevent.
            is_final = isinstance(error, UniqueConflict) and bool(key and key.remembered_for)
            self._keep(row, error, is_final=is_final)
            return None
        self._supersede(row, key)
        if this.delete()[0] and is_call(item.task_type, item.input):
            _announce(task)
        return task

    def _supersede(self, row: Any, key: unique.Key) -> None:
        """Stop retrying earlier calls with a key: they would bring back an old input."""
        rows = table.rows(self.database)
        passed = rows.filter(backend=row.backend, batch_id=row.batch_id, pk__lt=row.pk)
        if key.on_conflict in ("replace", "debounce"):
            passed.exclude(error="").delete()
        elif key.scope != table.OWN_SCOPE:
            passed.update(retry_at=None)

    def _keep(self, row: Any, error: Exception, *, is_final: bool) -> None:
        now, text = timezone.now(), texts.clean(f"{type(error).__name__}: {error}")
        retry_at = None if is_final else now + min(now - row.created_at, LONGEST_WAIT)
        unchanged = table.rows(self.database).filter(pk=row.pk, error=row.error)
        if unchanged.update(error=text, retry_at=retry_at) and not row.error:
            row.error, row.retry_at = text, retry_at
            logger.error("%s", describe_refusal(self.database, row))


def is_outage(error: Exception) -> bool:
    """Return whether an error would strike any other row, too."""
    is_of_row = isinstance(error, StoreRefused | Contention)
    return isinstance(error, StoreError | SubmitUnclear | DatabaseError) and not is_of_row


def describe_refusal(database: str, row: Any) -> str:
    """Say why a row was refused, and how to remove it."""
    return (
        f"Outbox row {row.pk} ({row.name}) was not submitted: {row.error.rstrip('.')}. It is kept, "  # noqa: S608 -- for people
        f"{'and' if row.retry_at else 'but not'} retried. To remove it, run this in manage.py "
        f"dbshell --database {database}: DELETE FROM {table.NAME} WHERE id = {row.pk};"
    )


def _is_waiting(task_id: str) -> bool:
    """Return whether a task is still a row, in any database."""
    for database in table.databases():
        with suppress(Exception):  # it may be down, or closed to a test
            rows = table.rows(database).filter(batch_id=keys.batch_id_of_task(task_id), error="")
            if table.exists(database) and rows.exists():
                return True
    return False


def _announce(task: Task) -> None:
    try:
        from buquet.contrib.django import compat, results  # noqa: PLC0415 -- they need django.tasks

        compat.send("task_enqueued", results.result_of(task, results.task_of(task)))
    except Exception:
        logger.exception("Task %s is stored, but sending task_enqueued failed.", task.id)
