"""Knows which connections each thread has, which may be read-only, and which were given up.

Django hides a thread's connections from other threads, and asking PostgreSQL whether a transaction
is read-only would cost every transaction a statement.
"""

import re
import threading
from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from django.db.backends.signals import connection_created

_READ_ONLY_SQL = re.compile(
    r"\s*(SET|BEGIN|START|SELECT\s+set_config)\b[^;]*READ[\s_]+ONLY", re.IGNORECASE
)

_connections_by_thread: WeakKeyDictionary[threading.Thread, WeakSet[Any]] = WeakKeyDictionary()
_never_read_only: WeakSet[Any] = WeakSet()


def connections_of(thread: threading.Thread) -> list[Any]:
    """Return the connections that a thread has opened."""
    return sorted(_connections_by_thread.get(thread, ()), key=lambda each: each.alias)


def may_be_read_only(connection: Any) -> bool:
    """Return whether the app may have made a transaction of PostgreSQL read-only."""
    driver = connection.connection
    is_set = getattr(driver, "read_only", None) or getattr(driver, "readonly", None)
    return bool(is_set) or connection not in _never_read_only


def is_given_up(connection: Any) -> bool:
    """Return whether the app has called `set_rollback(True)`, and so knows of the rollback."""
    # Django starts a new list of callbacks at each rollback.
    return getattr(connection, "_buquet_given_up", None) is connection.run_on_commit


def _set_rollback(connection: Any, rollback: bool) -> None:
    type(connection).set_rollback(connection, rollback)
    connection._buquet_given_up = connection.run_on_commit if rollback else None  # noqa: SLF001


def _watch(*, connection: Any, **_: Any) -> None:
    _connections_by_thread.setdefault(threading.current_thread(), WeakSet()).add(connection)
    connection.set_rollback = partial(_set_rollback, connection)
    if connection.vendor == "postgresql" and _note_statement not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _note_statement)  # Django pops the app's from the end
        _never_read_only.add(connection)


def _note_statement(
    execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any
) -> Any:
    if isinstance(sql, str) and _READ_ONLY_SQL.match(sql):
        _never_read_only.discard(context["connection"])
    return execute(sql, params, many, context)


connection_created.connect(_watch)
