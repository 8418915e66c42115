"""Makes a queue's calls part of a session's transaction."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from weakref import WeakSet

from sqlalchemy.orm import Session, scoped_session

from buquet.client import intake
from buquet.client.queue import Queue
from buquet.client.transactions.calls import DeferredCall, WaitingCalls
from buquet.client.transactions.capture import capture, require_prepared
from buquet.client.transactions.transaction import Transaction
from buquet.contrib.sqlalchemy.outbox import (
    Outbox,
    bind_of,
    connection_of,
    relay_of,
    require_outbox,
    tell_queue_of,
)
from buquet.contrib.sqlalchemy.table import SqlAlchemyTable
from buquet.contrib.sqlalchemy.transactions import (
    Leftovers,
    State,
    add_call,
    can_query,
    is_doomed,
    open_blocks,
    save_on_commit,
    transaction_of,
)
from buquet.errors import BuquetError
from buquet.outbox.lookup import Lookup
from buquet.outbox.relay import Relay

_queues_with_blocks: WeakSet[Queue] = WeakSet()


class SessionCalls(Transaction):
    """The calls to a queue that wait for a session's commit.

    `is_on_commit` says that the caller has named the session, and so knows that it must commit.
    """

    def __init__(
        self,
        queue: Queue,
        session: Session,
        outbox: Outbox | None,
        leftovers: Callable[[], Leftovers | None] = lambda: None,
        *,
        is_on_commit: bool,
    ) -> None:
        self._session = session
        self._app_outbox = outbox
        self._leftovers = leftovers
        self._is_on_commit = is_on_commit
        state = transaction_of(session) if session.in_transaction() else State()
        lookup = Lookup(queue, partial(self._relays, outbox)) if outbox else None
        super().__init__(queue, lookup, state.calls_by_queue.setdefault(queue, WaitingCalls()))
        dialects = {connection.dialect.name for connection in state.connections}
        self.waiting.patience.has_database_lock = "sqlite" in dialects

    def _relays(self, outbox: Outbox) -> list[Relay]:
        """Return the outbox on the session's connection. A second one could exhaust the pool."""
        session = self._session
        if session.in_transaction() and not can_query(session):
            return []
        bind = (connection_of if session.in_transaction() else bind_of)(outbox, session)
        table = SqlAlchemyTable(outbox.table, bind)
        return [relay_of(table, self.queue)] if table.can_poll or table.is_in_transaction() else []

    def _wait_for_commit(self, call: DeferredCall) -> None:
        session = self._session
        if not self._is_on_commit and is_doomed(session):
            raise BuquetError(
                "An error has occurred in this session's transaction, so it can only be rolled "
                "back, and this call would be discarded. Call session.rollback() first. To go on "
                "after an error, put the code that may fail in session.begin_nested()."
            )
        leftovers = self._leftovers()
        add_call(
            session, self.queue, call, self._app_outbox, leftovers, is_on_commit=self._is_on_commit
        )
        transaction_of(session).calls_by_queue[self.queue] = self.waiting

    def save_on_commit(self, save: Callable[[], None]) -> None:
        """Call a function at the commit, in place of the previous such function."""
        save_on_commit(self._session, save)


def add_task(
    task: intake.NewTask,
    session: Session | scoped_session[Any],
    queue: Queue,
    outbox: Outbox | None,
    leftovers: Leftovers | None = None,
) -> str:
    """Do the work of `submit_on_commit`."""
    require_prepared(task)
    require_outbox(outbox)
    own = _session_behind(session, "submit_on_commit")
    call = capture(queue, task)
    promised_id = call.show_id()
    SessionCalls(queue, own, outbox, lambda: leftovers, is_on_commit=True).add_submits([call])
    return promised_id


@contextmanager
def block(
    session: Session | scoped_session[Any], queue: Queue, outbox: Outbox | None
) -> Iterator[None]:
    """Do the work of `on_commit`."""
    require_outbox(outbox)
    own = _session_behind(session, "on_commit")
    if outbox:
        tell_queue_of(SqlAlchemyTable(outbox.table, bind_of(outbox, own)), queue)
    if queue not in _queues_with_blocks:
        _queues_with_blocks.add(queue)
        queue.intake.open_transaction = partial(_open, queue, queue.intake.open_transaction)
    opener = partial(SessionCalls, queue, own, outbox, is_on_commit=True)
    with open_blocks.set(frozendict({**open_blocks.get(), queue: (threading.get_ident(), opener)})):
        yield


def _open(
    queue: Queue, otherwise: Callable[..., intake.Transaction | None], **options: bool
) -> intake.Transaction | None:
    thread_id, opener = open_blocks.get().get(queue, (None, otherwise))
    # A thread that copies the block's context must not use its session.
    return opener() if thread_id == threading.get_ident() else otherwise(**options)


def _session_behind(session: object, function: str) -> Session:
    own = session() if isinstance(session, scoped_session) else session
    if not isinstance(own, Session):
        raise TypeError(
            f"session must be a Session or a scoped_session, not {session!r}. With an "
            "AsyncSession, call await session.run_sync(lambda sync_session: "
            f"{function}(..., session=sync_session))."
        )
    return own
