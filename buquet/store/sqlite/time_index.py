"""The SQL indexes of batches by their last change, which keep lists quick among many tasks.

Queries give the same answers without them.
"""

import sqlite3
from pathlib import Path

from buquet.store.base import MAY_HAVE_ARCHIVED_TASKS
from buquet.store.sqlite.disk import free_space

_CONDITION_BY_INDEX = {
    "buquet_archived_by_time": MAY_HAVE_ARCHIVED_TASKS,  # they are rare, and have no `ended` keys
    "buquet_by_time": "key > 'tasks/'",  # the last, since it shows that a file has both
}

SELECT_TIME_INDEX = "SELECT name FROM sqlite_master WHERE name = 'buquet_by_time'"

MAX_BYTES_INDEXED_IN_USE = 100_000_000
"""A build locks out all writers, so a larger file gets the index only when it is compacted."""

_SPACE_NEEDED_PER_BYTE = 0.1
"""The free space that a build needs at most, in the log and the file, for each byte of the file."""


def create_indexes(connection: sqlite3.Connection) -> None:
    """Build the missing indexes, each in one transaction."""
    for name, condition in _CONDITION_BY_INDEX.items():
        # With the key in the index, a scan for the batches of some entries reads no other rows.
        connection.execute(
            f"CREATE INDEX IF NOT EXISTS {name} ON buquet_objects (modified, key) WHERE {condition}"
        )


def add_if_quick(path: Path, connection: sqlite3.Connection) -> None:
    """Build the indexes, unless that would hold up writers or fill the disk."""
    if connection.execute(SELECT_TIME_INDEX).fetchall():
        return
    [(pages,)] = connection.execute("PRAGMA page_count")
    [(page_size,)] = connection.execute("PRAGMA page_size")
    size = pages * page_size
    if size < MAX_BYTES_INDEXED_IN_USE and size * _SPACE_NEEDED_PER_BYTE < free_space(path):
        create_indexes(connection)
