"""Keeps the calls that wait for a session's transaction, and stores them when it commits."""

import re
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any

from attrs import define, field, frozen
from sqlalchemy import event
from sqlalchemy.engine import Connection
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import ORMExecuteState, Session, SessionTransaction, scoped_session

from buquet.client.capture import Captured, capture, require_prepared
from buquet.client.intake import NewTask
from buquet.client.on_commit import (
    Call,
    DirectCall,
    Duplicates,
    describe_unstored,
    is_remote,
    names_of,
    store_calls,
)
from buquet.client.queue import Queue
from buquet.contrib.sqlalchemy.outbox import (
    Outbox,
    add_to_outbox,
    logger,
    remove_from_outbox,
    require_outbox,
)
from buquet.errors import StoreError, StoreUnavailable, SubmitUnclear

POSTGRESQL_IN_FAILED_TRANSACTION = 3
"""libpq's `PQTRANS_INERROR`, as psycopg and psycopg2 report it."""

_WRITING_SQL = re.compile(
    r"""
    (?: \s | --[^\n]* | /\*.*?\*/ )*+
    (?: REPLACE | (?: WITH\b.*?\b )? (?: INSERT | UPDATE | DELETE | MERGE ) ) \b
    """,
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)

this_thread = threading.local()
"""Its `commits` counts the commits of all sessions in the current thread."""


@define(eq=False)
class _Transaction:
    """The state of a session's transaction or savepoint."""

    calls: list[Call] = field(factory=list)
    save: Callable[[], None] | None = None
    """The function from `save_on_commit`."""
    connections: list[Connection] = field(factory=list)
    sessions_to_close: list[Session] = field(factory=list)
    has_flushed: bool = False
    had_changes: bool = False
    """Whether the session had rows to flush at a call, or has executed a statement that writes."""
    is_committed: bool = False
    is_rolled_back: bool = False
    has_leftovers: bool = False
    """Whether `Leftovers` decides about the calls, if the session is closed without a commit."""
    has_outlived_success: bool = False
    """Whether calls still waited when their request or task succeeded."""


@frozen
class _Leftover:
    session: Session
    outermost: _Transaction
    call: Call
    """The call as it waits for the commit."""
    direct: DirectCall
    """The same call without its outbox row."""
    outbox: Outbox | None
    needs_commit: bool


@define
class Leftovers:
    """The calls of a request or a task, in case their transactions are never committed."""

    waiting: list[_Leftover] = field(factory=list)

    def take(self, *, has_succeeded: bool) -> list[Call]:
        """After a success, take the calls that were neither committed nor rolled back, to store.

        A call of `submit_on_commit` keeps waiting if its transaction has writes.
        """
        calls: list[Call] = []
        for each in self.waiting:
            state = each.outermost
            state.has_leftovers = False
            if each.call not in state.calls or state.is_committed or state.is_rolled_back:
                continue
            is_open = each.session.in_transaction() and transaction_of(each.session) is state
            if is_open:
                _note_changes(each.session)
            if has_succeeded and not (each.needs_commit and _has_writes(state)):
                state.calls.remove(each.call)
                if is_open and each.outbox:
                    with suppress(SQLAlchemyError):  # then nothing can commit the row either
                        remove_from_outbox(each.outbox, each.session, each.direct.captured)
                calls.append(each.direct)
                continue
            state.has_outlived_success = has_succeeded
            if not is_open:
                _warn_if_dropped_by_mistake(state, [each.call])
        return calls


def add_task(
    task: NewTask,
    session: Session | scoped_session[Any],
    queue: Queue,
    outbox: Outbox | None,
    leftovers: Leftovers | None = None,
) -> str:
    """Do the work of `submit_on_commit`."""
    require_prepared(task)
    require_outbox(outbox)
    own: object = session() if isinstance(session, scoped_session) else session
    if not isinstance(own, Session):
        raise TypeError(
            f"session must be a Session or a scoped_session, not {session!r}. With an "
            "AsyncSession, call await session.run_sync(lambda sync_session: "
            "submit_on_commit(..., session=sync_session))."
        )
    call = capture(queue, task)
    add_call(own, queue, call, outbox, leftovers, needs_commit=True)
    return call.task_id


def add_call(
    session: Session,
    queue: Queue,
    captured: Captured,
    outbox: Outbox | None,
    leftovers: Leftovers | None,
    *,
    needs_commit: bool,
) -> None:
    """Let a call wait for the commit. Without `needs_commit`, it doesn't depend on the writes."""
    state = _state_of(session, _innermost(session) or session.begin())
    direct = DirectCall(queue, captured, logger)
    # In an `after_commit` listener, the session can't write a row any more.
    if outbox is None or state.is_committed:
        call: Call = direct
    else:
        call = add_to_outbox(outbox, session, queue, captured)
    state.calls.append(call)
    _note_changes(session)
    if leftovers is not None:
        outermost = transaction_of(session)
        outermost.has_leftovers = True
        leftovers.waiting.append(_Leftover(session, outermost, call, direct, outbox, needs_commit))


def save_on_commit(session: Session, save: Callable[[], None]) -> None:
    """Call a function when the session commits, in place of the previous such function."""
    _state_of(session, _innermost(session) or session.begin()).save = save


def has_uncommitted_writes(session: Session) -> bool:
    """Return whether a session has changes that its next commit would save."""
    if not session.in_transaction():
        return _has_pending_changes(session)
    state = transaction_of(session)
    return not state.is_committed and (_has_writes(state) or _has_pending_changes(session))


def _has_writes(outermost: _Transaction) -> bool:
    return outermost.has_flushed or outermost.had_changes


def _has_pending_changes(session: Session) -> bool:
    return bool(session.new or session.deleted or any(map(session.is_modified, session.dirty)))


def _note_changes(session: Session) -> None:
    outermost = transaction_of(session)
    outermost.had_changes = outermost.had_changes or _has_pending_changes(session)


def transaction_of(session: Session) -> _Transaction:
    """Return the state of a session's outermost transaction."""
    return _state_of(session, session.get_transaction())


def _innermost(session: Session) -> SessionTransaction | None:
    return session.get_nested_transaction() or session.get_transaction()


def _state_of(session: Session, transaction: SessionTransaction | None) -> _Transaction:
    # Not in `session.info`, which applications clear.
    states: dict[object, _Transaction] = vars(session).setdefault("_buquet", {})
    return states.setdefault(transaction, _Transaction())


# All sessions have these listeners, since those of one session would come after the application's.
# If one of those raised after a commit, ours would not learn of the commit.


@event.listens_for(Session, "after_begin")
def _note_connection(session: Session, _: SessionTransaction, connection: Connection) -> None:
    state = transaction_of(session)
    state.connections.append(connection)
    state.had_changes |= vars(session).pop("_buquet_begins_with_write", False)


@event.listens_for(Session, "do_orm_execute")
def _note_statement(execution: ORMExecuteState) -> None:
    statement: Any = execution.statement
    if statement.is_dml or _WRITING_SQL.match(getattr(statement, "text", "")):
        if execution.session.in_transaction():
            transaction_of(execution.session).had_changes = True
        else:
            vars(execution.session)["_buquet_begins_with_write"] = True


@event.listens_for(Session, "after_flush", insert=True)
def _note_flush(session: Session, _: object) -> None:
    transaction_of(session).has_flushed = True


@event.listens_for(Session, "before_commit")
def _drop_calls_of_failed_transaction(session: Session) -> None:
    """After a failed statement, PostgreSQL takes a commit for a rollback, and reports no error."""
    state = _state_of(session, _innermost(session))
    if state.calls and any(map(_has_failed, transaction_of(session).connections)):
        logger.warning(
            "A statement has failed, so PostgreSQL rolls this transaction back instead of "
            "committing it. These tasks were not submitted: %s.",
            names_of(state.calls),
        )
        state.calls.clear()


def _has_failed(connection: Connection) -> bool:
    is_open = connection.dialect.name == "postgresql" and not connection.invalidated
    info = getattr(connection.connection.dbapi_connection, "info", None) if is_open else None
    return getattr(info, "transaction_status", None) == POSTGRESQL_IN_FAILED_TRANSACTION


@event.listens_for(Session, "after_commit", insert=True)
def _note_commit(session: Session) -> None:
    _state_of(session, _innermost(session)).is_committed = True
    this_thread.commits = getattr(this_thread, "commits", 0) + 1


@event.listens_for(Session, "after_rollback", insert=True)
def _note_rollback(session: Session) -> None:
    _state_of(session, _innermost(session)).is_rolled_back = True


@event.listens_for(Session, "after_transaction_end")
def _submit_or_drop(session: Session, transaction: SessionTransaction) -> None:
    """Act on the end of a transaction. Only from now on can the session be used again."""
    state = vars(session).get("_buquet", {}).pop(transaction, None)
    if state is None:
        return
    for spared in state.sessions_to_close:
        spared.close()
    if state.is_committed and transaction.parent is None:
        if state.save:
            state.save()
        store_all(state.calls, is_committed=True)
    elif state.is_committed:
        parent = _state_of(session, _innermost(session))
        parent.calls += state.calls
        parent.save = state.save or parent.save
    elif transaction.parent is None:
        # `with Session()` doesn't roll back after an exception, but only closes the session.
        state.is_rolled_back |= sys.exception() is not None
        if state.is_rolled_back or not state.has_leftovers:
            _warn_if_dropped_by_mistake(state, state.calls)


def _warn_if_dropped_by_mistake(state: _Transaction, dropped: list[Call]) -> None:
    """Warn if a commit was probably forgotten, or came before the calls that were meant for it."""
    if any(connection.in_transaction() for connection in state.connections):
        # The outer transaction may still commit the outbox's rows.
        dropped = [call for call in dropped if isinstance(call, DirectCall)]
    if dropped and (state.has_outlived_success or not _has_writes(state)):
        logger.warning(
            "These tasks were not submitted, since their transaction ended without a commit: %s. "
            "Unless you meant to roll back, commit after you call submit_on_commit.",
            names_of(dropped),
        )


def store_all(calls: list[Call], *, is_committed: bool = False) -> None:
    """Store calls that no longer wait. Raise a `StoreError` that names any that are lost."""
    with ExitStack() as stack:
        # In eager mode, the error of one task must not keep the others from being stored.
        for immediate in filter(None, dict.fromkeys(call.queue.immediate for call in calls)):
            stack.enter_context(immediate.deferring_runs())
        try:
            store_calls(Duplicates().merged(calls), sum(map(is_remote, calls)))
        except (StoreError, SubmitUnclear) as error:
            may_pass = isinstance(error, SubmitUnclear | StoreUnavailable)
            kind = StoreUnavailable if may_pass else StoreError
            direct_calls = [call for call in calls if isinstance(call, DirectCall)]
            unstored = describe_unstored(direct_calls, is_committed=is_committed)
            raise kind(f"{unstored} {error}") from error
