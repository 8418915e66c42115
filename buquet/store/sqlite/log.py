"""Syncs the write-ahead log without SQLite, and checkpoints it.

SQLite keeps its write lock while it syncs, so the waits of several processes can't overlap. Its
automatic checkpoints have the opposite problem, and run after that lock is released. Busy writers
then keep the log from ever starting over. On versions with the WAL-reset bug, they can also corrupt
the file.
"""

import os
import sqlite3
import sys
from contextlib import closing, suppress
from weakref import finalize

from buquet.errors import StoreUnclear
from buquet.store.sqlite.library import has_wal_reset_bug

CHECKPOINT_AT_WAL_BYTES = 4 * 2**20
"""The size of the write-ahead log at which a checkpoint is due: about SQLite's default."""

CHECKPOINT_AGAIN_AFTER_BYTES = 2**18
"""How much a full log grows between two checkpoints. While somebody reads, as a backup does, they
can't empty it, and each would cost more than the write that follows."""

MAX_PAGES_BEHIND_SHORT_READER = 64
"""A reader that keeps more pages of the log from being copied is unlikely to finish soon."""


class OpenLog:
    """A descriptor of the write-ahead log. SQLite has no locks on it, which a close would drop."""

    def __init__(self, path: str) -> None:
        self._descriptor = os.open(path, os.O_RDONLY)
        self._finalizer = finalize(self, os.close, self._descriptor)
        self._finalizer.atexit = False  # the program's own exit handlers may submit

    def size(self) -> int:
        """Return the log's size. A `stat` would slow the next sync down: see `DatabaseFiles`."""
        return os.lseek(self._descriptor, 0, os.SEEK_END)

    def sync(self) -> None:
        """Wait until all commits so far are on disk, or raise `StoreUnclear`.

        If a checkpoint has restarted the log since a commit, it has synced that commit itself.
        """
        try:
            os.fdatasync(self._descriptor)
        except OSError as error:
            raise StoreUnclear(
                f"The disk failed during a write, which may or may not be on it: {error}."
            ) from error

    def close(self) -> None:
        """Close the descriptor."""
        self._finalizer()


def open_log(path: str) -> OpenLog | None:
    """Open a log. Return None if syncs must be left to SQLite, which knows what each OS needs."""
    if sys.platform == "linux":
        with suppress(OSError):
            return OpenLog(path)
    return None


def take_over_checkpoints(connection: sqlite3.Connection) -> None:
    """Limit the size of the log, and turn off the checkpoints that `checkpoint_if_due` replaces."""
    # The log shrinks when it starts over. So it gives back the space of a large write, and its size
    # tells when the next checkpoint is due.
    connection.execute(f"PRAGMA journal_size_limit = {CHECKPOINT_AT_WAL_BYTES}")
    connection.execute("PRAGMA wal_autocheckpoint = 0")


def checkpoint_if_due(connection: sqlite3.Connection, path: str, size: int, tried_at: int) -> int:
    """Checkpoint the write-ahead log if it is full, given its `size`.

    Call this just before a write, since the first write after a checkpoint restarts the log.

    Returns:
        The next call's `tried_at`: the log's size at the last checkpoint; 0 if it has restarted.
    """
    if size <= CHECKPOINT_AT_WAL_BYTES:
        return 0
    if 0 <= size - tried_at < CHECKPOINT_AGAIN_AFTER_BYTES:
        return tried_at
    with suppress(sqlite3.Error):  # the data is still in the log, and a later write tries again
        if has_wal_reset_bug():
            _checkpoint_under_write_lock(connection, path)
        else:
            _checkpoint_in_two_steps(connection)
    return size


def _checkpoint_in_two_steps(connection: sqlite3.Connection) -> None:
    """Copy the log while others go on writing. Then keep them out, and copy what they added."""
    [(is_busy, pages, copied)] = connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
    # The second step would wait for a long reader in vain, and keep all writers out meanwhile.
    if not is_busy and pages - copied <= MAX_PAGES_BEHIND_SHORT_READER:
        connection.execute("PRAGMA wal_checkpoint(FULL)").fetchall()


def _checkpoint_under_write_lock(connection: sqlite3.Connection, path: str) -> None:
    # A connection can't checkpoint inside its own transaction.
    with closing(sqlite3.connect(path, timeout=0)) as other:
        other.execute("PRAGMA fullfsync = ON")
        # `execute` would wait for the GIL several times while it keeps all writers out.
        try:
            connection.executescript("BEGIN IMMEDIATE")
            other.executescript("PRAGMA wal_checkpoint(PASSIVE)")
        finally:
            connection.rollback()
