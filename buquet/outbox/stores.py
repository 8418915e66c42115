"""Ties each outbox row to the store that it was written for.

Otherwise a worker on a laptop, with the production database, would move production's tasks into its
own queue. The store's address is in the row's `name`, as in `send_welcome [s3://bucket/shop]`, so
the table needs no column for it. Rows of 0.13 and earlier have no address, and suit any store.
"""

from functools import lru_cache
from urllib.parse import quote

from buquet.client.queue import Queue
from buquet.outbox.table import ROW_OVERDUE_AFTER, TABLE_NAME, Condition, Table
from buquet.store.names import address_of

_LABEL_START = " ["


@lru_cache(maxsize=64)
def label_of(queue: Queue) -> str:
    """Return the end of the name of a queue's rows. It is safe in SQL and in any character set."""
    return f"{_LABEL_START}{quote(address_of(queue.store), safe=':/?&=')}]"


def rows_for(table: Table, queue: Queue) -> Condition:
    """Return the condition for the rows that may go to a queue's store."""
    return table.where(name__endswith=label_of(queue)) | ~table.where(name__contains=_LABEL_START)


def describe_stranded_rows(table: Table, backend: str, queue: Queue) -> str:
    """Return a message if overdue rows of a backend name another store than its queue's, or ""."""
    overdue = table.where(backend=backend, created_at__lt=table.now() - ROW_OVERDUE_AFTER)
    found = table.select(overdue & ~rows_for(table, queue), "name", limit=1)
    if not found:
        return ""
    theirs = found[0].name[found[0].name.rindex(_LABEL_START) :].strip()
    ours = label_of(queue).strip()
    return (
        f"Tasks for the store {theirs} have waited in the outbox of database {table.database!r} "  # noqa: S608 -- for people
        f"for over a minute, but this process uses {ours}. Start a worker with their store. If "
        f"that store has moved here, run this in {table.sql_shell}: "
        f"UPDATE {TABLE_NAME} SET name = REPLACE(name, '{theirs}', '{ours}');"
    )
