"""Tells what a connection's transaction has done and can still do."""

import re
from typing import Any

from sqlalchemy.engine import Connection

from buquet.outbox import drivers

_FLAGS = re.IGNORECASE | re.DOTALL | re.VERBOSE
_COMMENT = r"--[^\n]* | /\*.*?\*/"
_GAP = rf"(?: \s | {_COMMENT} )*+"
_FIRST_WORD = re.compile(rf"{_GAP} (\w*)", _FLAGS)
_WRITING_WORDS = {"INSERT", "UPDATE", "DELETE", "MERGE", "REPLACE", "TRUNCATE", "CALL"}

_PART_OF_WITH = re.compile(
    rf"""
    {_COMMENT} | '[^']*' | "[^"]*" | `[^`]*`
    | [()] {_GAP} (?P<write> INSERT | UPDATE | DELETE | MERGE | REPLACE ) \b (?! \s* \( )
    """,
    _FLAGS,
)
"""Skips what only looks like a write: quoted text, `FOR UPDATE`, and functions like `replace()`."""

_ACCESS_MODE = re.compile(
    rf"""
    {_GAP} (?: BEGIN | START | SET \s+ TRANSACTION ) \b [^;]*? \b READ \s+ (ONLY|WRITE)
    | {_GAP} SET \s+ (?: (?: LOCAL | SESSION ) \s+ )? transaction_read_only (?: \W | TO\b )+ (\w+)
    """,
    _FLAGS,
)


def is_uncommitted_write(connection: Connection, sql: str) -> bool:
    """Return whether a statement has made a change that a rollback would undo."""
    match = _FIRST_WORD.match(sql)
    word = match[1].upper() if match else ""
    is_write = word in _WRITING_WORDS or (
        word == "WITH" and any(part["write"] for part in _PART_OF_WITH.finditer(sql))
    )
    return is_write and not connection._is_autocommit_isolation()  # noqa: SLF001 -- no accessor


def note_access_mode(connection: Connection, sql: str) -> None:
    """Remember if a statement has made its transaction read-only, or writable."""
    if match := _ACCESS_MODE.match(sql):
        mode = (match[1] or match[2]).lower()
        vars(connection)["_buquet_is_read_only"] = mode in ("only", "on", "true", "yes", "1")


def forget_access_mode(connection: Connection) -> None:
    """Prepare a connection for its next transaction."""
    vars(connection).pop("_buquet_is_read_only", None)


def would_abort_at_write(connection: Connection) -> bool:
    """Return whether a transaction is read-only on PostgreSQL, where trying a write ends it."""
    if connection.dialect.name != "postgresql":
        return False
    driver: Any = connection.connection.driver_connection
    # The server reports these two settings without being asked.
    setting = getattr(getattr(driver, "info", None), "parameter_status", lambda _: None)
    answers = (
        vars(connection).get("_buquet_is_read_only"),
        setting("in_hot_standby") == "on" or None,
        connection.get_execution_options().get("postgresql_readonly"),
        getattr(driver, "read_only", None),  # psycopg
        getattr(driver, "readonly", None),  # psycopg2
        setting("default_transaction_read_only") == "on",
    )
    return next(bool(answer) for answer in answers if answer is not None)


def shareable_driver(connection: Connection) -> Any:
    """Return the connection of psycopg or psycopg2, if a store could be written through it."""
    dialect = connection.dialect
    is_psycopg = dialect.driver in ("psycopg", "psycopg2") and not dialect.is_async
    is_usable = is_psycopg and not (connection.invalidated or has_failed(connection))
    return connection.connection.dbapi_connection if is_usable else None


def has_failed(connection: Connection) -> bool:
    """Return whether a statement has failed on PostgreSQL, so that only a rollback can follow."""
    if connection.dialect.name != "postgresql" or connection.invalidated or connection.closed:
        return False
    return drivers.has_failed(connection.connection.dbapi_connection)


def holds_locks(connection: Connection) -> bool:
    """Return whether a transaction has written or locked rows. On PostgreSQL, this runs SQL."""
    if connection.closed or connection.invalidated or not connection.in_transaction():
        return False
    if connection.dialect.driver == "pysqlite":
        sqlite: Any = connection.connection.dbapi_connection
        return bool(sqlite.in_transaction and sqlite.total_changes)
    if connection.dialect.name != "postgresql":
        return False
    # A transaction gets an id when it first writes or locks a row.
    return bool(connection.exec_driver_sql("SELECT txid_current_if_assigned()").scalar())
