"""Keeps a Flask app's tasks apart from the sessions of SQLAlchemy that their callers have."""

import gc
from collections.abc import Container, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import wraps
from inspect import getattr_static
from typing import Any
from weakref import WeakValueDictionary

from sqlalchemy import inspect, orm
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, scoped_session
from sqlalchemy.pool import Pool, QueuePool, SingletonThreadPool, StaticPool

from buquet.contrib.sqlalchemy.outbox import logger
from buquet.contrib.sqlalchemy.transactions import this_thread, transaction_of
from buquet.events.hooks import submit_scope

_scoped_sessions: WeakValueDictionary[int, scoped_session[Any]] = WeakValueDictionary()
"""Every `scoped_session` of this process, by its id."""


def _track_all() -> None:
    """Track each `scoped_session`, or a teardown could remove it and discard a view's rows.

    SQLAlchemy lists none, has no event for them, and doesn't link a session to its scope.
    """
    initialize = scoped_session.__init__

    @wraps(initialize)
    def initialize_and_track(scoped: scoped_session[Any], *args: Any, **kwargs: Any) -> None:
        initialize(scoped, *args, **kwargs)
        _scoped_sessions[id(scoped)] = scoped

    scoped_session.__init__ = initialize_and_track  # type: ignore[method-assign, assignment]
    _scoped_sessions.update({id(scoped): scoped for scoped in _search_heap()})


def _search_heap() -> list[scoped_session[Any]]:
    kinds = (scoped_session, *scoped_session.__subclasses__())
    found = gc.get_referrers(*kinds)
    # The search skips what `gc.freeze` has frozen. If that includes the class, whose MRO refers to
    # it, it may include instances.
    if not any(each is scoped_session.__mro__ for each in found):
        gc.unfreeze()
        found = gc.get_referrers(*kinds)
        gc.freeze()
    return [each for each in found if type(each) in kinds]


_track_all()


def _values_of(objects: WeakValueDictionary[int, Any]) -> list[Any]:
    """Return the values of a dictionary to which other threads may be adding."""
    values = [reference() for reference in objects.valuerefs()]
    return [value for value in values if value is not None]


def _scoped_session_of(db: object) -> scoped_session[Any] | None:
    """Return `db.session` if it is scoped, which a fixture's replacement may not be.

    In Flask-SQLAlchemy-Lite it is a property, which raises outside an app context.
    """
    session = getattr_static(db, "session", None)
    return session if isinstance(session, scoped_session) else None


def engines_of(app: object, db: Any, sessions: Iterable[scoped_session[Any]]) -> set[Engine]:
    """Return the engines of an app's Flask-SQLAlchemy `db`, and of its other sessions."""
    # `db.engines` needs an app context, whose teardown would close the caller's sessions.
    engines_by_app = getattr(db, "_app_engines", {})
    binds = list(engines_by_app.get(app, {}).values())
    for scoped in [*sessions, _scoped_session_of(db)]:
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
    callers = _current_sessions()
    commits = getattr(this_thread, "commits", 0)
    with ExitStack() as after_teardown, app_context, ExitStack() as before_teardown:
        if submit_scope.get():  # or the next task would take them for its caller's
            after_teardown.callback(_end_sessions_other_than, callers)
        for scoped, session in callers.items():
            if _current_session(scoped) is not session:  # each app context has its own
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


def sessions_in_use(db: Any) -> list[Session]:
    """Return the sessions of the current thread or context, with Flask-SQLAlchemy's first."""
    scoped_of_db = _scoped_session_of(db)
    own = getattr(db, "session", None) if scoped_of_db is None else _current_session(scoped_of_db)
    others = _current_sessions().values()
    return [own, *others] if isinstance(own, Session) else [*others]


def _current_sessions() -> dict[scoped_session[Any], Session]:
    found = {scoped: _current_session(scoped) for scoped in _values_of(_scoped_sessions)}
    return {scoped: session for scoped, session in found.items() if session is not None}


def _current_session(scoped: scoped_session[Any]) -> Session | None:
    with suppress(Exception):  # its scope is a context that this thread lacks
        return scoped() if scoped.registry.has() else None
    return None


def _must_be_lent(session: Session) -> bool:
    """Return whether a session may hold locks, or is bound to the transaction of a fixture."""
    with suppress(SQLAlchemyError):  # the transaction has failed, and lost its locks
        if isinstance(session.bind, Connection):
            return True
        if session.is_active and transaction_of(session).has_flushed:
            return True
        if _sqlite_writes(session, Pool):
            return True
        return any(map(_has_postgresql_locks, transaction_of(session).connections))
    return False


def _has_postgresql_locks(connection: Connection) -> bool:
    if connection.dialect.name != "postgresql" or not connection.in_transaction():
        return False
    # A transaction gets an id when it first writes or locks a row.
    return bool(connection.exec_driver_sql("SELECT txid_current_if_assigned()").scalar())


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
    sessions = _values_of(orm.session._sessions)  # noqa: SLF001 -- the list of `close_all_sessions`
    return any(map(_sqlite_writes, sessions))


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
    if _current_session(scoped) is not None:
        scoped.remove()


def _end_sessions_other_than(kept: Container[scoped_session[Any]]) -> None:
    for scoped in _values_of(_scoped_sessions):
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
