"""Makes a submit part of the transactions that its thread has open.

Each call is saved in the outbox, and stored after the commit. Where there can be no outbox, the
call waits in memory instead.
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from attrs import define, field, frozen
from django.db import Error

from buquet.client.capture import Captured, store
from buquet.client.on_commit import DirectCall
from buquet.client.queue import Queue
from buquet.contrib.django import atomic_blocks
from buquet.contrib.django.callbacks import store_on_commit
from buquet.contrib.django.outbox import table
from buquet.contrib.django.outbox.relay import add_to_outbox, signal_if_django_task
from buquet.contrib.django.queues import DEFAULT_ALIAS, queue_opened
from buquet.contrib.django.site import get_queue, usable_backends
from buquet.core.calls import is_django_call
from buquet.outbox.commit import OutboxCall
from buquet.store.names import url_of

logger = logging.getLogger("buquet.contrib.django.on_commit")


def open_transaction(queue: Queue) -> SiteTransaction | None:
    """Return this thread's transaction, for the calls to a queue; None outside `atomic`."""
    connections = atomic_blocks.connections_in_transaction()
    return SiteTransaction(queue, connections) if connections else None


def _set_up_intake(*, queue: Queue, **_: Any) -> None:
    queue.intake.open_transaction = partial(open_transaction, queue)


queue_opened.connect(_set_up_intake)


def submit_on_commit_of(connection: Any, queue: Queue, call: Captured) -> None:
    """Submit a call by `transaction.on_commit` of one connection, even in a `TestCase`."""
    if backend := _outbox_backend(connection, queue, call):
        store_on_commit(add_to_outbox(connection.alias, backend, call), connection.alias)
    elif connection.in_atomic_block:
        store_on_commit(_direct_call(queue, call), connection.alias)
    else:  # Django calls it at once, so the caller can get a refusal
        connection.on_commit(partial(store, queue, call, partial(signal_if_django_task, call.item)))


@frozen
class SiteTransaction:
    """The `atomic` blocks that a thread is in. It commits once all of their databases have."""

    _queue: Queue
    _connections: Sequence[Any]

    def submit(self, call: Captured) -> None:
        """Submit a call at the commit.

        Raises:
            ConfigurationError: if a database lacks the outbox table.
        """
        first, *others = self._connections
        if not others and first.commit_on_exit and not atomic_blocks.is_in_test_case(first):
            submit_on_commit_of(first, self._queue, call)
        else:
            _SharedCall(self._queue, call).wait_for(self._connections)

    def save_on_commit(self, save: Callable[[], None]) -> None:
        """Call a function at the commit. It may replace the previous such function."""
        # Without autocommit, Django never calls the callbacks.
        connections = [each for each in self._connections if each.commit_on_exit]
        countdown = _Countdown(len(connections), save)
        for connection in connections:
            latest = atomic_blocks.latest_callback(connection)
            if latest and isinstance(latest.function, _Countdown) and not latest.has_run:
                latest.function = countdown  # or a long loop would fill the memory with callbacks
            else:
                atomic_blocks.after_commit(connection, countdown)
        if not connections:
            save()


@define(eq=False)
class _Countdown:
    """Calls a function once it has been called a number of times."""

    _count: int
    _function: Callable[[], None]

    def __call__(self) -> None:
        self._count -= 1
        if not self._count:
            self._function()


@define(eq=False)
class _SharedCall:
    """A call that waits for the commits of any number of databases.

    Nobody knows which database will commit last, so each gets a row, and each but the last deletes
    its row after its commit. The rows start out claimed, so that workers leave them alone.
    """

    _queue: Queue
    _call: Captured
    _row_by_database: dict[str, OutboxCall] = field(factory=dict, init=False)
    _callbacks: list[atomic_blocks.Callback] = field(factory=list, init=False)

    def wait_for(self, connections: Sequence[Any]) -> None:
        """Save the rows, and register the callbacks."""
        backends = self._outbox_backends(connections)
        for connection, backend in zip(connections, backends, strict=True):
            if backend:
                row = add_to_outbox(connection.alias, backend, self._call, is_claimed=True)
                self._row_by_database[connection.alias] = row
            # Without autocommit, Django never calls the callbacks. A worker then forwards the row.
            if backend or connection.commit_on_exit:
                committed = partial(self._note_commit, connection.alias)
                self._callbacks.append(atomic_blocks.after_commit(connection, committed))
        if not self._callbacks:
            _direct_call(self._queue, self._call).store()

    def _outbox_backends(self, connections: Sequence[Any]) -> list[str | None]:
        """Return each connection's `_outbox_backend`. A refusal must come before the first row."""
        backends = []
        places = set()
        for connection in connections:
            place = table.place_of(connection)
            # Under a second alias, the same SQLite file would wait for our own write lock.
            is_repeat = place in places and connection.vendor == "sqlite"
            backends.append(
                None if is_repeat else _outbox_backend(connection, self._queue, self._call)
            )
            places.add(place)
        return backends

    def _note_commit(self, database: str) -> None:
        rows = self._row_by_database
        is_rolled_back = any(callback.is_rolled_back() for callback in self._callbacks)
        if database in rows and (is_rolled_back or len(rows) > 1):
            rows.pop(database).discard()
        if not all(callback.has_run for callback in self._callbacks):
            return
        if rows:
            [row] = rows.values()
            with suppress(Error):  # the data is saved, so the caller must not get an exception
                row.release_claim()
            row.store()
        else:
            _direct_call(self._queue, self._call).store()


def _direct_call(queue: Queue, call: Captured) -> DirectCall:
    return DirectCall(queue, call, logger, partial(signal_if_django_task, call.item))


def _outbox_backend(connection: Any, queue: Queue, call: Captured) -> str | None:
    """Return the backend for a call's row in a database's outbox; None if it gets no row there.

    Raises:
        ConfigurationError: if the transaction needs an outbox, but the database has none.
    """
    # No other process could forward these rows, and a test may count its queries.
    if url_of(queue.store) == "memory:" or atomic_blocks.is_in_test_case(connection):
        return None
    if not table.can_save_rows(connection.alias, is_required=connection.in_atomic_block):
        return None
    if is_django_call(call.item.task_type, call.item.input):
        return str(call.item.input["backend"])
    if get_queue() is queue:
        return DEFAULT_ALIAS
    return next((alias for alias, each in usable_backends().items() if each.queue is queue), None)
