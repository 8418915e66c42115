"""Finds the sessions of SQLAlchemy that the current thread is using."""

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from inspect import getattr_static
from threading import get_ident
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary, ref

from flask import g, has_app_context
from sqlalchemy import event
from sqlalchemy.orm import Session, SessionTransaction, scoped_session

from buquet.contrib.sqlalchemy.transactions import all_sessions, has_uncommitted_writes
from buquet.errors import ConfigurationError

type Discover = Callable[[scoped_session[Any]], None]

_scoped_sessions: WeakValueDictionary[int, scoped_session[Any]] = WeakValueDictionary()
"""Every `scoped_session` that has been used since this module was imported, by its id."""

_discover: ContextVar[Discover | None] = ContextVar("buquet_discover", default=None)

_early_transactions = [
    ref(transaction) for session in all_sessions() if (transaction := session.get_transaction())
]
"""The transactions that began before this module could see which thread they belong to."""


def _registry_of(scoped: scoped_session[Any]) -> Any:
    if id(scoped) not in _scoped_sessions:
        _scoped_sessions[id(scoped)] = scoped
        if discover := _discover.get():
            discover(scoped)
    return vars(scoped)["registry"]


# SQLAlchemy lists no `scoped_session`, has no event for them, and doesn't link a session to its
# scope. Each use of one reads this attribute, so we also learn of those that are older than us.
scoped_session.registry = property(  # type: ignore[assignment, misc]
    _registry_of, lambda scoped, registry: vars(scoped).update(registry=registry)
)


def on_discovery(discover: Discover) -> AbstractContextManager[object]:
    """Call a function before a block's first use of a `scoped_session` that was unknown so far."""
    return _discover.set(_discover.get() or discover)  # the outermost block has the real caller


def scoped_session_of(db: object) -> scoped_session[Any] | None:
    """Return `db.session` if it is scoped, which a fixture's replacement may not be.

    In Flask-SQLAlchemy-Lite it is a property, which raises outside an app context.
    """
    session = getattr_static(db, "session", None)
    return session if isinstance(session, scoped_session) else None


def current_sessions() -> dict[scoped_session[Any], Session]:
    """Return the session that each `scoped_session` has for the current thread or context."""
    known = [reference() for reference in _scoped_sessions.valuerefs()]  # threads add to it
    found = {scoped: current_session(scoped) for scoped in known if scoped is not None}
    return {scoped: session for scoped, session in found.items() if session is not None}


def current_session(scoped: scoped_session[Any]) -> Session | None:
    """Return the session of the current scope, without creating one."""
    with suppress(Exception):  # its scope is a context that this thread lacks
        return scoped() if scoped.registry.has() else None
    return None


def app_sessions(db: Any) -> list[Session]:
    """Return the current session of Flask-SQLAlchemy, followed by the other scoped ones."""
    scoped_of_db = scoped_session_of(db)
    own = getattr(db, "session", None) if scoped_of_db is None else current_session(scoped_of_db)
    others = current_sessions().values()
    return [own, *others] if isinstance(own, Session) else [*others]


def tracked_sessions() -> list[Session]:
    """Return the sessions that this thread has a transaction in, in the current app context."""
    tracked = _tracked()
    for session in [each for each in tracked if not each.in_transaction()]:
        del tracked[session]  # or each submit would go through all sessions of a long command
    return list(tracked)


def track(session: Session) -> None:
    """Let later submits of this thread and application context wait for a session."""
    # An `AsyncSession` may belong to any of the thread's coroutines.
    asyncio = sys.modules.get("sqlalchemy.ext.asyncio")
    if has_app_context() and not (asyncio and asyncio.async_session(session)):
        _tracked()[session] = None


def _tracked() -> WeakKeyDictionary[Session, None]:
    # Threads that copy a context share its `g`, but must not touch each other's sessions.
    by_thread: dict[int, WeakKeyDictionary[Session, None]] = g.setdefault("_buquet_sessions", {})
    return by_thread.setdefault(get_ident(), WeakKeyDictionary())


@event.listens_for(Session, "after_transaction_create")
def _note_transaction(session: Session, _: SessionTransaction) -> None:
    track(session)


def refuse_unknown_writes(known: list[Session]) -> None:
    """Raise an error if a submit might belong to a transaction that we have found too late."""
    for transaction in filter(None, (reference() for reference in _early_transactions)):
        session = transaction.session
        if transaction.is_active and session not in known and has_uncommitted_writes(session):
            raise ConfigurationError(
                "A SQLAlchemy transaction that began before buquet could watch it has uncommitted "
                "writes, so it is unclear whether this task must wait for them. Commit them first. "
                "To prevent this, import sqlalchemy.orm and call init_app before you use a session."
            )
