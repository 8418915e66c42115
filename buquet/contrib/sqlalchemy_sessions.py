"""Keeps a Flask app's tasks apart from the sessions of SQLAlchemy that their callers have."""

from __future__ import annotations

import gc
import logging
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from typing import Any, TypeVar
from weakref import WeakSet

from attrs import define, field
from sqlalchemy import inspect
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, scoped_session
from sqlalchemy.pool import Pool, QueuePool, SingletonThreadPool, StaticPool

from buquet.contrib.sqlalchemy import this_thread, transaction_of
from buquet.events.hooks import current_task, submit_scope

T = TypeVar("T")

logger = logging.getLogger("buquet.contrib.sqlalchemy")


@define
class ScopedSessions:
    """The `scoped_session` objects that exist when this object is created."""

    _all: WeakSet[scoped_session[Any]] = field(
        factory=lambda: WeakSet(_instances_of(scoped_session))
    )

    @contextmanager
    def keeping_apart(self, app_context: AbstractContextManager[object]) -> Iterator[None]:
        """Enter an application context, whose code and teardown leave the caller's sessions alone.

        A task or a hook may run in a view's thread, and so in the scope of the view's session. It
        gets a new session, unless the caller has uncommitted writes. Then it borrows the caller's,
        as its own could wait forever for the caller's locks, or roll back a shared connection.

        In a worker there is no caller, and the app's teardown decides how long a session lasts.
        """
        is_in_worker = current_task.get() or threading.current_thread().name.startswith("buquet-")
        has_caller = submit_scope.get() or not is_in_worker
        callers = [(each, _current_session(each)) for each in self._all if has_caller]
        commits = getattr(this_thread, "commits", 0)
        with ExitStack() as after_teardown, app_context, ExitStack() as before_teardown:
            for scoped, session in callers:
                if session is None:
                    if submit_scope.get():  # or the next task would take it for its caller's
                        after_teardown.callback(_end_session, scoped)
                elif _current_session(scoped) is not session:  # each app context has its own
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
        return bool(
            isinstance(session.bind, Connection)
            or (session.is_active and transaction_of(session).has_flushed)
            or _sqlite_writes(session, Pool)
            or any(
                # A transaction gets an id when it first writes or locks a row.
                each.exec_driver_sql("SELECT txid_current_if_assigned()").scalar()
                for each in transaction_of(session).connections
                if each.dialect.name == "postgresql" and each.in_transaction()
            )
        )
    return False


def _sqlite_writes(session: Session, pools: Any = StaticPool | SingletonThreadPool) -> list[int]:
    """Return the change counters of the SQLite connections that a session must commit.

    The default `pools` are those of databases in memory, where all sessions share one connection.
    """
    used: list[Any] = [
        each.connection.dbapi_connection
        for each in transaction_of(session).connections
        if isinstance(each.engine.pool, pools)
        and not (each.closed or each.invalidated)
        and each.dialect.driver == "pysqlite"
    ]
    return [each.total_changes for each in used if each.in_transaction]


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
    rows, pending, callers = list(session), session.new, session.get_transaction()
    try:
        yield
    except BaseException:
        for each in filter(session.__contains__, session.new - pending):  # expunging cascades
            session.expunge(each)
        if session.get_transaction() not in (None, callers) or (
            # Later tasks need a fixture's session. Any other must refuse to commit half its work.
            not session.is_active and isinstance(session.bind, Connection)
        ):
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
    changed = callers.new | callers.dirty | callers.deleted
    has_committed = getattr(this_thread, "commits", 0) > commits_before
    for each in callers.identity_map.values() if has_committed else ():
        # Expiry cascades to children, and would drop their changes.
        children = inspect(each).mapper.cascade_iterator("refresh-expire", inspect(each))
        if each not in changed and not any(child in changed for child, *_ in children):
            callers.expire(each)


def warn_of_small_pools(needed: int) -> None:
    """Warn of each engine whose pool has fewer connections than a worker's threads may need."""
    for engine in _instances_of(Engine):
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


def _instances_of(kind: type[T]) -> list[T]:
    """Find the instances of a class. SQLAlchemy lists none, and apps keep them anywhere."""
    kinds = (kind, *kind.__subclasses__())
    return [each for each in gc.get_referrers(*kinds) if type(each) in kinds]
