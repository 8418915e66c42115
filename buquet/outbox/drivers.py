"""Reads the state of a transaction from a database driver, without a statement."""

import re

_POSTGRESQL_IN_FAILED_TRANSACTION = 3
"""libpq's `PQTRANS_INERROR`, as psycopg and psycopg2 report it."""

FAILED_TRANSACTION_WARNING = (
    "A statement has failed, so PostgreSQL rolls this transaction back instead of committing it. "
    "These tasks were not submitted: %s."
)

_REFUSED_WRITE = re.compile(r"database is locked|readonly database|^\(?(1290|1792|1836)\b")


def has_failed(driver_connection: object) -> bool:
    """Return whether a statement has failed on PostgreSQL, so that only a rollback can follow."""
    info = getattr(driver_connection, "info", None)
    return getattr(info, "transaction_status", None) == _POSTGRESQL_IN_FAILED_TRANSACTION


def is_refused_write(error: object) -> bool:
    """Return whether SQLite or MariaDB has refused a write, but left the transaction usable."""
    return bool(_REFUSED_WRITE.search(str(error)))
