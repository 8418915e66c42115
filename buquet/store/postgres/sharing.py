"""Writes objects through an app's own connection, as part of the app's transaction."""

import logging
import secrets
from collections.abc import Callable, Mapping
from itertools import batched
from typing import Any

from attrs import frozen

logger = logging.getLogger(__name__)

ROWS_PER_INSERT = 100

_DATABASE_ID = (
    "md5(extract(epoch FROM pg_postmaster_start_time())::numeric(20, 6) || current_database())"
)
"""A replica or a copy has the same names and ids, but its server was started at another time."""

LOCATE = f"""SELECT $table${{table}}$table$, {_DATABASE_ID}, oid::text, relnamespace::text
    FROM pg_class WHERE oid = $table${{table}}$table$::regclass
    AND current_setting('transaction_isolation') <> 'serializable'"""  # noqa: S608
"""Returns the fields of `SharedTable`. It returns nothing if the store's own transactions are
serializable, since a worker's poll could then make the app's transaction fail."""


@frozen
class SharedTable:
    """The store's table, for a connection of psycopg or psycopg2 that is in a transaction.

    A statement that fails here leaves that transaction usable.
    """

    knows_time: Callable[[], bool]
    """Returns whether the store can tell the time without a request."""
    can_notify: Callable[[], bool]
    """Returns whether the store would send a notification now."""
    _name: str
    _database_id: str
    _oid: str
    _schema_oid: str

    @property
    def _is_writable_sql(self) -> str:
        return (
            f"{_DATABASE_ID} = '{self._database_id}' "
            f"AND has_schema_privilege({self._schema_oid}::oid, 'USAGE') "
            f"AND has_table_privilege({self._oid}::oid, 'INSERT') "
            f"AND NOT row_security_active({self._oid}::oid)"
        )

    def is_writable(self, driver: Any) -> bool:
        """Return whether a connection leads to this very table, and may write to it."""
        # A server that only resembles PostgreSQL may lack these functions.
        statements = ["SAVEPOINT buquet", f"SELECT WHERE {self._is_writable_sql}", "RELEASE buquet"]
        row_counts = _run(driver, statements)
        return bool(row_counts) and row_counts[1] == 1

    def insert(self, driver: Any, body_by_key: Mapping[str, bytes]) -> bool:
        """Write objects with keys that nobody else writes. Return False if none were written."""
        etag = secrets.token_hex(12)
        # In hex, nothing needs quoting. With parameters, each statement would take a round trip.
        rows = (
            f"(convert_from(decode('{key.encode().hex()}', 'hex'), 'UTF8'), "
            f"decode('{body.hex()}', 'hex'), '{etag}', clock_timestamp())"
            for key, body in body_by_key.items()
        )
        statements = [
            f"INSERT INTO {self._name} (key, body, etag, modified) VALUES {', '.join(some)}"  # noqa: S608
            for some in batched(rows, ROWS_PER_INSERT, strict=False)
        ]
        # The role or the server may have changed since `is_writable`. Then this divides by zero.
        check = f"SELECT 1 / (({self._is_writable_sql}) IS TRUE)::int"
        lock = f"LOCK {self._name} IN ROW EXCLUSIVE MODE NOWAIT"  # a VACUUM FULL may take hours
        statements[0] = f"SAVEPOINT buquet; {check}; {lock}; {statements[0]}"
        return bool(_run(driver, statements))


def _run(driver: Any, statements: list[str]) -> list[int]:
    """Run statements that begin with a savepoint. Return their row counts; none after an error."""
    row_counts = []
    try:
        with driver.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
                row_counts.append(cursor.rowcount)
    except driver.Error as error:
        logger.debug("The app's transaction can't write to the store: %s", error)
        if not driver.closed:  # otherwise the framework's next statement raises its own error
            with driver.cursor() as cursor:
                cursor.execute("ROLLBACK TO buquet; RELEASE buquet")
        return []
    return row_counts
