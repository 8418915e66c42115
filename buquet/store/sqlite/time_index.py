"""The SQL index of batches by their last change, which keeps lists quick among many tasks.

Queries give the same answers without it, and earlier versions keep it up to date unawares.
"""

from __future__ import annotations

import sqlite3
from pathlib import Path

from buquet.store.sqlite.disk import free_space

CREATE_TIME_INDEX = (
    "CREATE INDEX IF NOT EXISTS buquet_by_time ON buquet_objects (modified, key)"
    " WHERE key > 'tasks/'"
)
"""With the key in the index, a scan for the batches of some entries reads no other rows."""

SELECT_TIME_INDEX = "SELECT name FROM sqlite_master WHERE name = 'buquet_by_time'"

MAX_BYTES_INDEXED_IN_USE = 100_000_000
"""A build locks out all writers, so a larger file gets the index only when it is compacted."""

_SPACE_NEEDED_PER_BYTE = 0.1
"""The free space that a build needs at most, in the log and the file, for each byte of the file."""


def add_if_quick(path: Path, connection: sqlite3.Connection) -> None:
    """Build the index in one transaction, unless that would hold up writers or fill the disk."""
    if connection.execute(SELECT_TIME_INDEX).fetchall():
        return
    [(pages,)] = connection.execute("PRAGMA page_count")
    [(page_size,)] = connection.execute("PRAGMA page_size")
    size = pages * page_size
    if size < MAX_BYTES_INDEXED_IN_USE and size * _SPACE_NEEDED_PER_BYTE < free_space(path):
        connection.execute(CREATE_TIME_INDEX)
