"""Describes the outbox rows that need attention, for the log and for `doctor`."""

from collections.abc import Callable, Iterator
from contextlib import suppress

from buquet.client.queue import Queue
from buquet.core import texts
from buquet.outbox import stores, tenants, threads
from buquet.outbox.rows import Row
from buquet.outbox.table import ROW_OVERDUE_AFTER, TABLE_NAME, Table

MAX_ROWS_LISTED = 20
"""How many outbox rows with an error `doctor` lists per database."""

QueueOf = Callable[[str], Queue]
"""Returns the queue of a row's backend."""


def describe_refused_row(table: Table, row: Row) -> str:
    """Return a message that says why a row was refused, and how to remove it."""
    return (
        f"Outbox row {row.id} ({row.name}) was not submitted: {row.error.rstrip('.')}. It is kept, "  # noqa: S608 -- for people
        f"{'and' if row.retry_at else 'but not'} retried. To remove it, run this in "
        f"{table.sql_shell}: DELETE FROM {TABLE_NAME} WHERE id = {row.id};"
    )


def describe_unread_rows(table: Table, queue_of: QueueOf) -> str:
    """Return a message if overdue rows are for another store or in a tenant's table, or else ""."""
    stranded = {} if table.is_bypassed() else _stranded_rows_by_backend(table, queue_of)
    return next(iter(stranded.values()), "") or tenants.describe_unread_rows(table)


def doctor_checks(table: Table, queue_of: QueueOf) -> Iterator[tuple[str, str, str]]:
    """Yield a table's checks for `doctor`, each as (name, problem or "", text if it is ok).

    The check `outbox` finds stuck rows, and the check `database` a table that can't be read.
    """

    def find() -> tuple[str, list[str]]:
        if table.is_bypassed():
            return "database", table.describe_bypass()
        return "outbox", _describe_stuck_rows(table, queue_of)

    try:
        check, problems = threads.start_query(table, find)()
    except Exception as error:  # noqa: BLE001 -- an app's listener may raise anything
        check, problems = "database", [f"Could not read database {table.database!r}: {error}"]
    for problem in problems:
        yield check, problem, ""
    if not problems:
        yield "outbox", "", f"No refused or overdue rows in database {table.database!r}."


def _stranded_rows_by_backend(table: Table, queue_of: QueueOf) -> dict[str, str]:
    found = {}
    for backend in table.count_by_backend(table.where()):
        with suppress(Exception):  # a backend may have been removed, which its rows report
            if problem := stores.describe_stranded_rows(table, backend, queue_of(backend)):
                found[backend] = problem
    return found


def _describe_stuck_rows(table: Table, queue_of: QueueOf) -> list[str]:
    refused = ~table.where(error="")
    listed = table.select(refused, "id", "name", "error", "retry_at", limit=MAX_ROWS_LISTED)
    problems = [describe_refused_row(table, row) for row in listed]
    if (count := sum(table.count_by_backend(refused).values())) > MAX_ROWS_LISTED:
        problems.append(
            f"In all, {count:,} rows of {TABLE_NAME} in database {table.database!r} have an error."
        )
    overdue = table.where(error="", created_at__lt=table.now() - ROW_OVERDUE_AFTER)
    stranded = _stranded_rows_by_backend(table, queue_of)
    problems += stranded.values()
    for backend, count in table.count_by_backend(overdue).items():
        if backend in stranded:
            continue
        problems.append(
            f"Database {table.database!r} has had {texts.count(count, 'row')} waiting for over a "
            f"minute. Start a worker, or run {table.sweep_command.format(backend=backend)}."
        )
    if unread := tenants.describe_unread_rows(table):
        problems.append(unread)
    return problems
