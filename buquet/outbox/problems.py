"""Describes the outbox rows that need attention, for the log and for `doctor`."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from buquet.core import texts
from buquet.outbox import tenants, threads
from buquet.outbox.rows import Row
from buquet.outbox.table import ROW_OVERDUE_AFTER, TABLE_NAME, Table

MAX_ROWS_LISTED = 20
"""How many outbox rows with an error `doctor` lists per database."""


def describe_refused_row(table: Table, row: Row) -> str:
    """Return a message that says why a row was refused, and how to remove it."""
    return (
        f"Outbox row {row.id} ({row.name}) was not submitted: {row.error.rstrip('.')}. It is kept, "  # noqa: S608 -- for people
        f"{'and' if row.retry_at else 'but not'} retried. To remove it, run this in "
        f"{table.sql_shell}: DELETE FROM {TABLE_NAME} WHERE id = {row.id};"
    )


def doctor_checks(table: Table, *, if_bypassed: str = "") -> Iterator[tuple[str, str, str]]:
    """Yield a table's checks for `doctor`, each as (name, problem or "", text if it is ok)."""
    try:
        problems = threads.start_query(table, partial(_find_problems, table, if_bypassed))()
    except Exception as error:  # noqa: BLE001 -- an app's listener may raise anything
        problems = [f"Could not read database {table.database!r}: {error}"]
    for problem in problems or [""]:
        yield "outbox", problem, f"No refused or overdue rows in database {table.database!r}."


def _find_problems(table: Table, if_bypassed: str) -> list[str]:
    if table.is_bypassed():
        return [if_bypassed]
    refused = ~table.where(error="")
    listed = table.select(refused, "id", "name", "error", "retry_at", limit=MAX_ROWS_LISTED)
    problems = [describe_refused_row(table, row) for row in listed]
    if (count := sum(table.count_by_backend(refused).values())) > MAX_ROWS_LISTED:
        problems.append(
            f"In all, {count:,} rows of {TABLE_NAME} in database {table.database!r} have an error."
        )
    overdue = table.where(error="", created_at__lt=table.now() - ROW_OVERDUE_AFTER)
    for backend, count in table.count_by_backend(overdue).items():
        problems.append(
            f"Database {table.database!r} has had {texts.count(count, 'row')} waiting for over a "
            f"minute. Start a worker, or run {table.sweep_command.format(backend=backend)}."
        )
    if unread := tenants.describe_unread_rows(table):
        problems.append(unread)
    return problems
