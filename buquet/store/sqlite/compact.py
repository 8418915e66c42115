"""Rewrites a file in the current layout, without its free pages."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

from buquet.errors import StoreNotFound, StoreUnavailable
from buquet.store.sqlite.errors import is_busy, translated
from buquet.store.sqlite.library import require_version
from buquet.store.sqlite.pool import TABLE, is_missing

_LAYOUT = "SELECT sql FROM sqlite_master WHERE name = 'buquet_objects'"

_CONVERT = f"""
PRAGMA legacy_alter_table = ON; -- or a user's views would follow the old table
BEGIN;
ALTER TABLE buquet_objects RENAME TO buquet_objects_old;
{TABLE};
INSERT INTO buquet_objects SELECT key, etag, modified, body FROM buquet_objects_old;
DROP TABLE buquet_objects_old;
COMMIT;
"""  # noqa: S608 -- constants only


def compact(path: Path) -> None:
    """Convert a file and shrink it. Each step is one transaction, so a kill loses nothing.

    Raises:
        StoreUnavailable: if the file is in use. Workers would lose their leases while they wait.
        StoreNotFound: if it holds no queue.
    """
    require_version()
    if is_missing(path):
        raise StoreNotFound(f"{str(path)!r} does not exist. Check the URL.")
    with translated(path), closing(sqlite3.connect(path, timeout=1)) as connection:
        try:
            connection.executescript("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT")
        except sqlite3.Error as error:
            if not is_busy(error):
                raise
            raise StoreUnavailable(
                f"{str(path)!r} is in use, so it was not compacted. Stop its workers, producers "
                "and dashboards, and try again."
            ) from error
        layouts = connection.execute(_LAYOUT).fetchall()
        if not layouts:
            raise StoreNotFound(f"{str(path)!r} holds no queue. Check the URL.")
        # Some builds would zero the old table, and so write all of it to the log.
        connection.executescript(
            "PRAGMA synchronous = FULL; PRAGMA fullfsync = ON; PRAGMA secure_delete = OFF"
        )
        if "WITHOUT ROWID" in layouts[0][0]:
            connection.executescript(_CONVERT)
        connection.execute("VACUUM")
