"""Submits the tasks in outbox rows to their queues, and deletes the rows.

No locks are taken, so a row may be submitted twice. To make that harmless, each row has a random
token, its *receipt*. The write that stores the task also adds the receipt to the batch, and a
submit that finds it there does nothing.

A unique key would not be enough: it is free again once its task has ended, and repeating a
debounced submit would bring back an old input.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

from attrs import frozen
from django.db import Error as DatabaseError
from django.utils import timezone

from buquet.client.submit import insert, unique
from buquet.client.submit.build import Item
from buquet.contrib.django.outbox import table, threads
from buquet.contrib.django.site import get_queue
from buquet.core import id_runs, keys, texts
from buquet.core.calls import is_django_call
from buquet.core.model import Batch, Task, changed
from buquet.core.transitions import Facts
from buquet.errors import (
    Contention,
    StoreError,
    StoreRefused,
    SubmitUnclear,
    UniqueConflict,
    UnknownDependency,
)
from buquet.ledger.ledger import Edit, Ledger
from buquet.store.patience import with_shared_deadline

logger = logging.getLogger(__name__)

MAX_RECEIPTS_PER_BATCH = 16
"""How many receipts a batch keeps. A receipt is the token that shows an outbox row was stored."""

MAX_RETRY_DELAY = timedelta(hours=1)
"""The longest delay before a failed outbox row is retried. A younger row waits as long as its
age."""

Submit = Callable[[], Task | None]


@frozen
class Relay:
    """Submits the tasks in a database's outbox rows to their queues, and deletes the rows."""

    database: str
    start: Callable[[Submit], Submit] = lambda submit: submit
    """Starts a call to the store, and returns a function that waits for its result."""
    query_timeout_seconds: float | None = None
    """The timeout for querying another database's outbox for a task that a row depends on."""

    def submit(self, row: Any, *, raises: bool = False) -> Task | None:
        """Submit a row, and return its task.

        A refused row is kept with its error; with `raises`, it is deleted and the error is raised.

        Raises:
            Exception: if the store or the database is down: see `is_outage`.
        """
        return self.start_submit(row, raises=raises)()

    def submit_together(self, rows: Sequence[Any]) -> Iterator[Any]:
        """Submit outbox rows with different unique keys, and yield those whose tasks are stored.

        Raises:
            Exception: as `submit` does, once the other rows are dealt with.
        """
        outages = []
        for row, finish in [(row, self.start_submit(row)) for row in rows]:
            try:
                if finish():
                    yield row
            except Exception as error:  # noqa: BLE001 -- raised below
                outages.append(error)
        if outages:
            raise outages[0]

    def start_submit(self, row: Any, *, raises: bool = False, facts: Facts | None = None) -> Submit:
        """Start the submit of a row, and return the function that finishes it.

        `facts` has the time of the submit, if the caller has read it.
        """
        try:
            queue = get_queue(row.backend)
            item, receipt = table.read(row, queue.intake)
            key = unique.key_of(item)
            delivery = AtMostOnceSubmit(queue.ledger, item, receipt)
        except Exception as error:  # noqa: BLE001 -- an import or a schema may raise anything
            return partial(self._record_or_raise_error, row, error, raises=raises)
        first = self.start(partial(delivery.submit, facts))

        def finish() -> Task | None:
            try:
                with queue.hooks.running_pending_on_exit():
                    task = self._finish_submit(row, first, delivery)
            except Exception as error:  # noqa: BLE001 -- kept with the row, or raised
                # A retry after the idempotency key has lapsed would create the duplicate.
                is_final = isinstance(error, UniqueConflict) and bool(key.remembered_for)
                self._record_or_raise_error(row, error, raises=raises, is_final=is_final)
                return None
            if task:
                self._supersede_earlier_rows(row, key)
                is_deleted = table.delete(self.database, row.pk)
                if is_deleted and is_django_call(item.task_type, item.input):
                    send_task_enqueued(task)
            return task

        return finish

    def _finish_submit(self, row: Any, submit: Submit, delivery: AtMostOnceSubmit) -> Task | None:
        """Wait for the submit of an outbox row, repeat it if needed, and return the stored task.

        Return None if the row has been deleted meanwhile, or if a task that it depends on is still
        in an outbox.
        """
        this = table.rows(self.database).filter(pk=row.pk)
        missed = set()
        while True:
            try:
                if task := submit():
                    return task
            except UnknownDependency as error:
                if error.task_id in missed:
                    raise
                if self._is_still_in_outbox(error.task_id):
                    return None
                missed.add(error.task_id)  # another relay may have just stored it
            if not this.update(name=row.name):  # a read could come from a stale replica
                return None
            submit = self.start(delivery.submit)

    def _is_still_in_outbox(self, task_id: str) -> bool:
        """Return whether any database's outbox still holds a row for a task."""

        def has_row(database: str) -> bool:
            rows = table.rows(database).filter(batch_id=keys.batch_id_of_task(task_id), error="")
            return bool(table.exists(database) and rows.exists())

        if has_row(self.database):
            return True
        answers = []
        for other in set(table.databases()) - {self.database}:
            with suppress(Exception):  # it may be down, or closed to a test
                answers.append(
                    threads.start_query(other, partial(has_row, other), self.query_timeout_seconds)
                )
        for answer in answers:
            with suppress(Exception):
                if answer():
                    return True
        return False

    def _supersede_earlier_rows(self, row: Any, key: unique.UniqueKey) -> None:
        """Stop retrying the failed outbox rows that precede `row` and have the same unique key.

        A later retry would bring back an older input.
        """
        if key.scope == unique.ON_COMMIT_SCOPE:
            return
        rows = table.rows(self.database)
        passed = rows.filter(backend=row.backend, batch_id=row.batch_id, pk__lt=row.pk)
        for pk in list(passed.exclude(error="").values_list("pk", flat=True)):
            if key.on_conflict in ("replace", "debounce"):
                table.delete(self.database, pk)
            else:
                rows.filter(pk=pk).update(retry_at=None)

    def _record_or_raise_error(
        self, row: Any, error: Exception, *, raises: bool, is_final: bool = False
    ) -> None:
        if is_outage(error):
            raise error
        if raises:
            table.delete(self.database, row.pk)
            raise error
        now = timezone.now()
        text = texts.clean(f"{type(error).__name__}: {error}")
        retry_at = None if is_final else now + min(now - row.created_at, MAX_RETRY_DELAY)
        unchanged = table.rows(self.database).filter(pk=row.pk, error=row.error)
        if unchanged.update(error=text, retry_at=retry_at) and not row.error:
            row.error = text
            row.retry_at = retry_at
            logger.error("%s", describe_refused_row(self.database, row))


class _AlreadyStored(Exception):
    """Raised if an outbox row's task has been stored before. The argument is its batch."""


class _UnknownIfAlreadyStored(Exception):
    """Raised if a batch can't show whether an outbox row's task has been stored before.

    A batch keeps the tokens (receipts) of only its latest rows, and its list is full.
    """


class AtMostOnceSubmit:
    """Stores the task of one outbox row at most once.

    The write that stores the task also records the row's random token (its receipt) in the batch,
    and does nothing if that is there already.
    """

    def __init__(self, ledger: Ledger, item: Item, receipt: str) -> None:
        self._ledger = ledger
        self._item = item
        self._receipt = receipt
        self._dependencies = id_runs.by_batch(item.needs)
        self._newest_seen = ""

    @with_shared_deadline
    def submit(self, facts: Facts | None = None) -> Task | None:
        """Store the task unless it has been stored before, and return it.

        Return None if it is unknown whether the task was stored: a batch keeps only its latest
        receipts. The caller then retries if the row still exists. That is safe, because a row is
        deleted before the next row with its unique key is submitted, so nothing can have pushed
        out the receipt of an existing row.
        """
        try:
            [task] = insert.store(self._ledger, [self._item], guard=self._with_receipt, facts=facts)
        except _AlreadyStored as found:
            return self._ledger.fill(found.args[0].tasks[-1])
        except _UnknownIfAlreadyStored:
            return None
        return task

    def _with_receipt(self, edit: Edit) -> Edit:
        """Wrap a batch edit so that it adds the outbox row's receipt, a token, to the batch.

        If the batch has the receipt already, the new edit raises `_AlreadyStored`.
        """

        def edit_once(batch: Batch, facts: Facts) -> Batch:
            receipts = batch.extra.get("receipts", [])
            if self._receipt in receipts:
                raise _AlreadyStored(batch)
            new = edit(batch, facts)
            if batch.id in self._dependencies and new.tasks == batch.tasks:  # only marked
                return new
            if len(receipts) >= MAX_RECEIPTS_PER_BATCH and self._newest_seen not in receipts:
                self._newest_seen = receipts[-1]
                raise _UnknownIfAlreadyStored
            latest = [*receipts, self._receipt][-MAX_RECEIPTS_PER_BATCH:]
            return changed(new, extra={**new.extra, "receipts": latest})

        return edit_once


def is_outage(error: Exception) -> bool:
    """Return whether an error comes from the store or database being down, not from one row."""
    is_of_row = isinstance(error, StoreRefused | Contention)
    return isinstance(error, StoreError | SubmitUnclear | DatabaseError) and not is_of_row


def describe_refused_row(database: str, row: Any) -> str:
    """Return a message that says why a row was refused, and how to remove it."""
    return (
        f"Outbox row {row.pk} ({row.name}) was not submitted: {row.error.rstrip('.')}. It is kept, "  # noqa: S608 -- for people
        f"{'and' if row.retry_at else 'but not'} retried. To remove it, run this in manage.py "
        f"dbshell --database {database}: DELETE FROM {table.TABLE_NAME} WHERE id = {row.pk};"
    )


def send_task_enqueued(task: Task) -> None:
    """Send `task_enqueued` for a task of Django's `@task`."""
    try:
        from buquet.contrib.django import compat, results  # noqa: PLC0415 -- they need django.tasks

        compat.send_signal("task_enqueued", results.result_of(task, results.django_task_of(task)))
    except Exception:
        logger.exception("Task %s is stored, but sending task_enqueued failed.", task.id)
