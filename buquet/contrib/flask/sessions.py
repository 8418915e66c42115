"""Keeps a Flask app's tasks apart from the sessions of SQLAlchemy that their callers have."""

from collections.abc import Container, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from typing import Any

from sqlalchemy import inspect
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, scoped_session
from sqlalchemy.pool import Pool, QueuePool, SingletonThreadPool, StaticPool

from buquet.contrib.flask.tracking import (
    current_session,
    current_sessions,
    on_discovery,
    scoped_session_of,
)
from buquet.contrib.sqlalchemy.connections import holds_locks
from buquet.contrib.sqlalchemy.outbox import logger
from buquet.contrib.sqlalchemy.transactions import (
    all_sessions,
    open_states,
    this_thread,
    transaction_of,
)
from buquet.events.hooks import submit_scope


def engines_of(app: object, db: Any, sessions: Iterable[scoped_session[Any]]) -> set[Engine]:
    """Return the engines of an app's Flask-SQLAlchemy `db`, and of its other sessions."""
    # `db.engines` needs an app context, whose teardown would close the caller's sessions.
    engines_by_app = getattr(db, "_app_engines", {})
    binds = list(engines_by_app.get(app, {}).values())
    for scoped in [*sessions, scoped_session_of(db)]:
        if scoped is None:
            continue
        options = getattr(scoped.session_factory, "kw", {})
        binds.append(options.get("bind"))
        if options.get("binds"):
            binds.extend(options["binds"].values())
    return {bind for bind in binds if isinstance(bind, Engine)}


@contextmanager
def keeping_apart(app_context: AbstractContextManager[object]) -> Iterator[None]:
    """Enter an application context, whose code and teardown leave the caller's sessions alone.

    A task or a hook may run in a view's thread, and so in the scope of the view's session. It
    gets a new session, unless the caller has uncommitted writes. Then it borrows the caller's,
    as its own could wait forever for the caller's locks, or roll back a shared connection.
    """
    callers = current_sessions()
    commits = getattr(this_thread, "commits", 0)

    def set_aside(scoped: scoped_session[Any]) -> None:
        if (session := current_session(scoped)) is not None:
            callers[scoped] = session
            scoped.registry.clear()
            after_teardown.callback(scoped.registry.set, session)
            after_teardown.callback(_end_session, scoped)

    with (
        ExitStack() as after_teardown,
        on_discovery(set_aside),
        app_context,
        ExitStack() as before_teardown,
    ):
        if submit_scope.get():  # or the next task would take them for its caller's
            after_teardown.callback(_end_sessions_other_than, callers)
        for scoped, session in callers.items():
            if current_session(scoped) is not session:  # each app context has its own
                before_teardown.enter_context(_sparing_flushed_rows(scoped, session))
            else:
                after_teardown.callback(scoped.registry.set, session)
                if _must_be_lent(session):
                    before_teardown.callback(scoped.registry.clear)
                    before_teardown.enter_context(_dropping_failed_work(session))
                else:
                    scoped.registry.clear()
                    after_teardown.callback(_show_changes, session, commits)
                    after_teardown.callback(_end_session, scoped)
        yield


def _must_be_lent(session: Session) -> bool:
    """Return whether a session may hold locks, or is bound to the transaction of a fixture."""
    with suppress(SQLAlchemyError):  # the transaction has failed, and lost its locks
        if isinstance(session.bind, Connection):
            return True
        if session.is_active and any(state.has_run_write for state in open_states(session)):
            return True
        if _sqlite_writes(session, Pool):
            return True
        return any(map(holds_locks, transaction_of(session).connections))
    return False


def _sqlite_writes(session: Session, pools: Any = StaticPool | SingletonThreadPool) -> list[int]:
    """Return the change counters of the SQLite connections that a session must commit.

    The default `pools` are those of databases in memory, where all sessions share one connection.
    """
    counters = []
    for connection in transaction_of(session).connections:
        if connection.closed or connection.invalidated:
            continue
        if connection.dialect.driver == "pysqlite" and isinstance(connection.engine.pool, pools):
            sqlite: Any = connection.connection.dbapi_connection
            if sqlite.in_transaction:
                counters.append(sqlite.total_changes)
    return counters


def has_writes_in_memory() -> bool:
    """Return whether any session has uncommitted writes in an in-memory database."""
    return any(map(_sqlite_writes, all_sessions()))


@contextmanager
def _sparing_flushed_rows(scoped: scoped_session[Any], callers: Session) -> Iterator[None]:
    """If a block only reads in memory, keep its session open until the caller's transaction ends.

    Closing it would roll back the caller's work.
    """
    writes = _sqlite_writes(callers)
    try:
        yield
    finally:
        are_only_callers = writes and writes == _sqlite_writes(callers)
        if are_only_callers and not (scoped.new or scoped.dirty or scoped.deleted):
            transaction_of(callers).sessions_to_close.append(scoped())
            scoped.registry.clear()


@contextmanager
def _dropping_failed_work(session: Session) -> Iterator[None]:
    """If a block fails, take its work out of the caller's session, or a retry would double it.

    Within the caller's transaction, only unflushed rows can go. A savepoint would flush, and fire
    the app's listeners.
    """
    rows = list(session)
    pending = session.new
    callers_transaction = session.get_transaction()
    try:
        yield
    except BaseException:
        for row in session.new - pending:
            if row in session:  # expunging cascades
                session.expunge(row)
        has_own_transaction = session.get_transaction() not in (None, callers_transaction)
        # Later tasks need a fixture's session. Any other must refuse to commit half its work.
        has_broken_fixture = not session.is_active and isinstance(session.bind, Connection)
        if has_own_transaction or has_broken_fixture:
            rows = [each for each in rows if each in session]
            session.expire_all()
            session.close()  # a rollback could end the transaction of a fixture
            session.add_all(rows)
        raise


def _end_session(scoped: scoped_session[Any]) -> None:
    if current_session(scoped) is not None:
        scoped.remove()


def _end_sessions_other_than(kept: Container[scoped_session[Any]]) -> None:
    for scoped in current_sessions():
        if scoped not in kept:
            _end_session(scoped)


def _show_changes(callers: Session, commits_before: int) -> None:
    """If a task or a hook has committed, let the caller's objects show its changes."""
    if getattr(this_thread, "commits", 0) <= commits_before:
        return
    changed = callers.new | callers.dirty | callers.deleted
    for row in callers.identity_map.values():
        # Expiry cascades to children, and would drop their changes.
        children = inspect(row).mapper.cascade_iterator("refresh-expire", inspect(row))
        if row not in changed and not any(child in changed for child, *_ in children):
            callers.expire(row)


def warn_of_small_pools(engines: Iterable[Engine], needed: int) -> None:
    """Warn of each engine whose pool has fewer connections than a worker's threads may need."""
    for engine in engines:
        overflow = getattr(engine.pool, "_max_overflow", -1)  # it has no accessor; -1 is no limit
        if isinstance(engine.pool, QueuePool) and 0 <= overflow < needed - engine.pool.size():
            logger.warning(
                "This worker runs your code on %d threads, but the connection pool of %r holds at "
                "most %d, so tasks and hooks may fail while they wait for a connection. Raise its "
                "pool_size or max_overflow, or lower --threads.",
                needed,
                engine.url,
                engine.pool.size() + overflow,
            )
