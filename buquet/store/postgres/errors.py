"""Translates the errors of PostgreSQL and libpq."""

import re

from buquet.errors import (
    StoreAccessDenied,
    StoreError,
    StoreMisconfigured,
    StoreNotFound,
    StoreRefused,
    StoreUnavailable,
)

READ_ONLY = "25006"

_OUTAGE = (StoreUnavailable, "Check the server, and try again.")
# During a failover, even a single host name can briefly lead to a read-only server.
_REPLICA = (
    StoreUnavailable,
    (
        "Try again after the failover. If this lasts, use the primary server's URL, not a "
        "read-only replica's, or list all hosts and add target_session_attrs=read-write."
    ),
)

_BY_SQLSTATE = {
    "42501": (StoreAccessDenied, "Grant the privileges that docs/postgres.md lists."),
    "3F000": (StoreNotFound, "Create the schema, and grant the role USAGE on it."),
    READ_ONLY: _REPLICA,
    "42|23": (StoreMisconfigured, "If the table isn't buquet's, choose another with ?table=."),
    "22|54": (StoreRefused, "Check the table's definition and the database's encoding."),
    "XX": (StoreError, "Check the server's log."),
}

# libpq gives no SQLSTATE for a failed connection.
_BY_MESSAGE = {
    'authentication failed|no password|pg_hba|permission denied for|role ".*" (does|is) not': (
        StoreAccessDenied,
        "Check the URL's user name and password, and that this role may connect.",
    ),
    'database ".*" does not|no such database': (StoreNotFound, "Create it, or correct the URL."),
    "certificate|support SSL|(invalid|bad) .*value": (StoreMisconfigured, "Check the URL."),
    "session is read-only|in hot standby": _REPLICA,
}


class RolledBack(Exception):
    """Raised when the server reports an error, so the statement has had no effect."""

    def __init__(self, message: str, sqlstate: str) -> None:
        super().__init__(message)
        self.sqlstate = sqlstate


def to_store_error(error: Exception, table: str) -> StoreError:
    """Return the `StoreError` for a failed try, with the server's message and some advice."""
    message = " ".join(str(error).split()).rstrip(".?")
    code = error.sqlstate if isinstance(error, RolledBack) else None
    if code:
        matches = [each for start, each in _BY_SQLSTATE.items() if re.match(start, code)]
    else:
        matches = [each for words, each in _BY_MESSAGE.items() if re.search(words, message)]
    kind, advice = matches[0] if matches else _OUTAGE
    problem = kind(f"Can't use the PostgreSQL table {table!r}: {message}. {advice}")
    problem.code = code
    return problem


def is_read_only(error: StoreError) -> bool:
    """Return whether a read-only server has refused a write or a connection."""
    return str(error).endswith(_REPLICA[1])
