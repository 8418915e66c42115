"""Tells whether the files of a database are still those that were opened."""

import os
import sys
from pathlib import Path

from buquet.clock import SystemClock

FileIdentity = tuple[int, int] | None
"""Device and inode of a file; None if there is none."""

FILE_CLOCK_TICK_SECONDS = 0.05
COARSE_FILE_CLOCK_TICK_SECONDS = 3.0
"""Upper bounds of the steps in files' times: usually, and if the times have no fractions."""


class DatabaseFiles:
    """A database, its write-ahead log, and the log's index.

    Writes are lost if any of them is deleted while it is open. If `path` is a symbolic link, the
    last two are beside its target.

    They are only looked at after their folder has changed. Since Linux 6.13, a `stat` makes the
    next write update the file's exact time, so that each sync of the log waits for the disk twice.
    """

    def __init__(self, path: Path) -> None:
        real = os.path.realpath(path)
        self.paths = [str(path), f"{real}-wal", f"{real}-shm"]
        self._folder = str(Path(real).parent)
        self._is_linked = real != str(path)
        self._seen: tuple[object, list[FileIdentity]] = None, []
        """The folder's version at the last look, and the files' identities then."""

    def identities(self) -> list[FileIdentity]:
        """Return the identity of each of the `paths`."""
        seen_version, seen = self._seen
        version = _folder_version(self._folder, seen_version)
        if version is None or version != seen_version:
            seen = list(map(_file_identity, self.paths))
            self._seen = version, seen
        elif self._is_linked:  # the link may be in another folder
            return [_file_identity(self.paths[0]), *seen[1:]]
        return seen


def _file_identity(path: str) -> FileIdentity:
    try:
        found = os.stat(path)  # noqa: PTH116 -- `Path.stat` is slow
    except OSError:
        return None
    return found.st_dev, found.st_ino


def _folder_version(path: str, known: object) -> object:
    """Return a value that changes when a folder gains or loses a file; None if it can't tell."""
    try:
        found = os.stat(path)  # noqa: PTH116 -- in each request, and `Path.stat` is slow
    except OSError:
        return None
    version = found.st_dev, found.st_ino, found.st_ctime_ns, found.st_mtime_ns
    if version == known:
        return version
    # Within one tick of the file system's clock, another change would leave the time as it is.
    tick = FILE_CLOCK_TICK_SECONDS if found.st_ctime % 1 else COARSE_FILE_CLOCK_TICK_SECONDS
    is_settled = SystemClock().now().timestamp() - found.st_ctime >= tick
    return version if is_settled and sys.platform == "linux" else None
