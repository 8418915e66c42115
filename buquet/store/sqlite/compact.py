"""Compacts a SQLite file: converts it to the current table layout, and removes its free pages."""

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from buquet.errors import StoreNotFound, StoreUnavailable
from buquet.store.sqlite.disk import disk_that_fills_first
from buquet.store.sqlite.errors import is_busy, is_full, translating_errors
from buquet.store.sqlite.library import require_version
from buquet.store.sqlite.pool import CREATE_TABLE, is_missing
from buquet.store.sqlite.time_index import create_indexes

_SELECT_SCHEMA = "SELECT sql FROM sqlite_master WHERE name = 'buquet_objects'"

_SELECT_SIZE = (
    "SELECT total(2 * length(key) + length(etag) + length(body) + 20) FROM buquet_objects"
)
"""Estimates the size in bytes of the table and its index, with every page full."""

# The rows wait outside the file, so that the new table takes over the pages of the old one.
_CONVERT_TABLE_SQL = f"""
BEGIN;
CREATE TEMP TABLE moved AS SELECT key, etag, modified, body FROM buquet_objects;
DROP TABLE buquet_objects;
{CREATE_TABLE};
INSERT INTO buquet_objects SELECT * FROM temp.moved;
COMMIT;
PRAGMA temp_store = DEFAULT; -- changing it deletes the temporary file
"""  # noqa: S608 -- constants only


def compact(path: Path) -> None:
    """Convert, shrink and index a file. Each step is a transaction, so a kill loses nothing.

    Raises:
        StoreUnavailable: if the file is in use, since workers would lose their leases while they
            wait; or if a disk lacks space.
        StoreNotFound: if it holds no queue.
    """
    require_version()
    if is_missing(path):
        raise StoreNotFound(f"{str(path)!r} does not exist. Check the URL.")
    with translating_errors(path), closing(sqlite3.connect(path, timeout=1)) as connection:
        try:
            connection.executescript("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT")
        except sqlite3.Error as error:
            if not is_busy(error):
                raise
            raise StoreUnavailable(
                f"{str(path)!r} is in use, so it was not compacted. Stop its workers, producers "
                "and dashboards, and try again."
            ) from error
        layouts = connection.execute(_SELECT_SCHEMA).fetchall()
        if not layouts:
            raise StoreNotFound(f"{str(path)!r} holds no queue. Check the URL.")
        size = int(connection.execute(_SELECT_SIZE).fetchone()[0])
        disk = disk_that_fills_first(path)
        if disk.free < disk.copies * size:
            raise disk.no_space_error(path, size)
        try:
            _rewrite(connection, converts="WITHOUT ROWID" in layouts[0][0])
        except sqlite3.Error as error:
            if not is_full(error):
                raise
            raise disk.no_space_error(path, size) from error


def _rewrite(connection: sqlite3.Connection, *, converts: bool) -> None:
    # Some builds would zero the old table, and so write all of it to the journal.
    connection.executescript(
        "PRAGMA synchronous = FULL; PRAGMA fullfsync = ON; PRAGMA secure_delete = OFF;"
        "PRAGMA temp_store = FILE"
    )
    # A step that fails must give its space back, as a rollback journal does. A write-ahead log can
    # take a commit that does not fit into the file, and then keeps the disk full.
    connection.execute("PRAGMA journal_mode = TRUNCATE")
    try:
        if converts:
            connection.executescript(_CONVERT_TABLE_SQL)
        connection.execute("VACUUM")
        create_indexes(connection)
    finally:
        with suppress(sqlite3.Error):  # the next store to open the file does this too
            connection.rollback()
            connection.execute("PRAGMA journal_mode = WAL")
