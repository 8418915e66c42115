"""Keeps a Flask app's tasks apart from the sessions of SQLAlchemy that their callers have.

These rules are frozen: programs depend on each of them, and each new case would change some.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from inspect import getattr_static
from typing import Any
from weakref import WeakSet

from attrs import define
from flask import current_app, has_app_context
from sqlalchemy import event, inspect, orm
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, scoped_session
from sqlalchemy.pool import Pool, QueuePool, SingletonThreadPool, StaticPool

from buquet.contrib.sqlalchemy import this_thread, transaction_of
from buquet.contrib.sqlalchemy.outbox import logger
from buquet.events.hooks import submit_scope

_spared: WeakSet[Session] = WeakSet()
"""Sessions that have left their scope, but stay open until their caller's transaction ends."""

_of_extension: WeakSet[Session] = WeakSet()
"""Sessions that have served as `db.session`. Once closed, they look like any new session."""


@event.listens_for(Session, "after_transaction_create")
def _note_session_of_extension(session: Session, _: object) -> None:
    if has_app_context():
        scoped = _scoped_session_of(current_app.extensions.get("sqlalchemy"))
        if scoped is not None and _current_session(scoped) is session:
            _of_extension.add(session)


def _scoped_session_of(db: object) -> scoped_session[Any] | None:
    """Return `db.session` if it is scoped, which a fixture's replacement may not be.

    In Flask-SQLAlchemy-Lite it is a property, which raises outside an app context.
    """
    session = getattr_static(db, "session", None)
    return session if isinstance(session, scoped_session) else None


@define
class ScopedSessions:
    """The `scoped_session` objects of an app. Its methods take its Flask-SQLAlchemy as `db`."""

    _named: Iterable[scoped_session[Any]] | None
    """Those that `init_app` was given."""
    _found: WeakSet[scoped_session[Any]] | None = None
    """Those that the search of the heap has found, if it was needed."""

    def _known(self, db: Any) -> set[scoped_session[Any]]:
        known = set(self._named or ())
        scoped = _scoped_session_of(db)
        if scoped is not None:
            known.add(scoped)
        return known

    def _all(self, db: Any) -> set[scoped_session[Any]]:
        known = self._known(db)
        if self._named is None and self._found is None and _may_have_others_than(known):
            self._found = _search_heap()
        return known.union(self._found or ())

    def engines(self, db: Any, app: object) -> set[Engine]:
        """Return the engines of Flask-SQLAlchemy 3, and of the named sessions."""
        # `db.engines` needs an app context, whose teardown would close the caller's sessions.
        engines_by_app = getattr(db, "_app_engines", {})
        binds = list(engines_by_app.get(app, {}).values())
        for scoped in self._known(db):
            options = getattr(scoped.session_factory, "kw", {})
            binds.append(options.get("bind"))
            if options.get("binds"):
                binds.extend(options["binds"].values())
        return {bind for bind in binds if isinstance(bind, Engine)}

    @contextmanager
    def keeping_apart(self, app_context: AbstractContextManager[object], db: Any) -> Iterator[None]:
        """Enter an application context, whose code and teardown leave the caller's sessions alone.

        A task or a hook may run in a view's thread, and so in the scope of the view's session. It
        gets a new session, unless the caller has uncommitted writes. Then it borrows the caller's,
        as its own could wait forever for the caller's locks, or roll back a shared connection.
        """
        callers = {}
        for scoped in self._all(db):
            if (session := _current_session(scoped)) is not None:
                callers[scoped] = session

        def end_new_sessions() -> None:
            for scoped in self._all(db) - callers.keys():
                _end_session(scoped)

        commits = getattr(this_thread, "commits", 0)
        with ExitStack() as after_teardown, app_context, ExitStack() as before_teardown:
            if submit_scope.get():  # or the next task would take them for its caller's
                after_teardown.callback(end_new_sessions)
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
    return any(map(_sqlite_writes, live_sessions()))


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
            _spared.add(scoped())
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


def _is_in_use(session: Session) -> bool:
    is_of_fixture = isinstance(session.bind, Connection)
    return is_of_fixture or session.in_transaction() or bool(session.identity_map)


def live_sessions() -> list[Session]:
    """Return the sessions of all threads."""
    references = orm.session._sessions.valuerefs()  # noqa: SLF001 -- the list of `close_all_sessions`
    sessions = [reference() for reference in references]
    return [session for session in sessions if session is not None]


def _may_have_others_than(known: Iterable[scoped_session[Any]]) -> bool:
    """Return whether a session exists that may belong to another `scoped_session` than these."""
    extension_class = getattr(sys.modules.get("flask_sqlalchemy.session"), "Session", ())
    others = set(live_sessions())
    for scoped in known:
        session_by_scope = scoped.registry.registry
        if isinstance(session_by_scope, dict):
            others.difference_update(session_by_scope.copy().values())
    for session in others:
        if not isinstance(session, extension_class):
            return True
        # The closed sessions of earlier requests live until they are collected.
        is_closed = session in _of_extension and not _is_in_use(session)
        if not is_closed and session not in _spared:
            return True
    return False


def _search_heap() -> WeakSet[scoped_session[Any]]:
    """Find every `scoped_session`. SQLAlchemy lists none, and apps keep them anywhere."""
    kinds = (scoped_session, *scoped_session.__subclasses__())
    return WeakSet(each for each in gc.get_referrers(*kinds) if type(each) in kinds)
