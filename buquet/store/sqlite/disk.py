"""Checks the disk of a SQLite file: its file system type and its free space. Also locks it."""

import math
import os
import re
import secrets
import shutil
import sqlite3
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
lazy import fcntl

from attrs import frozen

from buquet.errors import StoreUnavailable
from buquet.system import SQLITE_TMPDIR_VARIABLES

LARGE_WRITE_BYTES = 2**20
"""A write of at least this size checks the free space first."""

_SELECT_UNUSED_BYTES = (
    "SELECT freelist_count * page_size FROM pragma_freelist_count, pragma_page_size"
)


F_OFD_SETLKW = 38
"""Linux's value. `fcntl` lacks it in a Python that was built with old headers."""

MOUNTS = Path("/proc/self/mounts")
"""Not `/proc/mounts`, which systemd's `ProcSubset=pid` hides."""

MOUNTED_ALONE = (
    "is mounted without its directory. Each container then keeps its own write-ahead log beside "
    "the file, so tasks get lost. Mount its directory instead."
)

NETWORK_FILESYSTEMS = frozenset(
    {
        *("nfs", "nfs3", "nfs4", "cifs", "smb", "smb2", "smb3", "smbfs", "ncpfs", "afs", "9p"),
        *("ceph", "glusterfs", "lustre", "gpfs", "beegfs", "ocfs2", "gfs", "gfs2", "davfs"),
        *("fuse.sshfs", "fuse.glusterfs", "fuse.ceph", "fuse.s3fs", "fuse.rclone", "fuse.davfs2"),
        *("fuse.goofys", "fuse.mount-s3", "fuse.gcsfuse", "fuse.blobfuse", "fuse.blobfuse2"),
        *("fuse.smbnetfs", "fuse.juicefs", "fuse.seaweedfs", "fuse.curlftpfs", "fuse.vmhgfs-fuse"),
    }
)
"""The file system types on which SQLite's locks and shared memory are unreliable."""

SHARED_FOLDER_FILESYSTEMS = frozenset({"virtiofs", "fakeowner", "fuse.grpcfuse", "fuse.osxfs"})
"""The types of the folders that a virtual machine, such as Docker Desktop, shares with its host."""

LOCAL_FILESYSTEMS = frozenset(
    {"ext2", "ext3", "ext4", "xfs", "btrfs", "bcachefs", "zfs", "f2fs", "tmpfs", "overlay"}
)
"""The types whose locks the kernel keeps itself. Other types might grant one lock twice."""


def create_private(path: Path) -> None:
    """Create an empty file that other users can't read. SQLite gives its log the same mode.

    It gets its name through a link, because closing a file under its real name would drop the
    locks that another thread has taken on it meanwhile.
    """
    with suppress(OSError):  # another process was first, or SQLite will report the cause
        real = path.resolve()
        draft = real.with_name(f".buquet-{secrets.token_hex(8)}")
        draft.touch(0o640, exist_ok=False)
        try:
            os.link(draft, real)
        finally:
            draft.unlink()


def require_space(connection: sqlite3.Connection, path: Path, size: int) -> None:
    """Refuse a large write that does not fit into both the write-ahead log and the file.

    SQLite would fill the disk with the log, and then have no room for the checkpoint that frees it.
    """
    if size < LARGE_WRITE_BYTES:
        return
    [(unused,)] = connection.execute(_SELECT_UNUSED_BYTES)
    needed = size + max(size - unused, 0)
    free = free_space(path)
    if free < needed:
        raise StoreUnavailable(
            f"{str(path)!r} can't grow: its disk has {_megabytes(free)} MB free, and a write needs "
            f"{_megabytes(needed)} MB. Free some space, and try again."
        )


@frozen
class Disk:
    """A disk on which compaction needs room for `copies` copies of the data."""

    name: str
    free: float
    copies: int
    advice: str = "Free some space"

    def no_space_error(self, path: Path, size: int) -> StoreUnavailable:
        """Return the error that says that this disk has too little space for compaction.

        It states the need as a range, since database pages may be half empty.
        """
        least = max(self.copies * size, self.free)
        return StoreUnavailable(
            f"{str(path)!r} was not compacted: {self.name} has {_megabytes(self.free)} MB free, "
            f"and needs {_megabytes(least)} to {_megabytes(2 * least)} MB. {self.advice}, and try "
            "again."
        )


def disk_that_fills_first(path: Path) -> Disk:
    """Return the disk that compaction would fill first.

    Compaction writes a journal beside the file, and a copy in the temporary directory. Each is as
    large as the compacted file.
    """
    folder = path.resolve().parent
    temporary = temporary_directory()
    free = free_space(folder)
    temporary_free = free_space(temporary)
    name = f"the temporary directory {str(temporary)!r}"
    advice = f"Free some space or set {SQLITE_TMPDIR_VARIABLES[0]} to a directory on another disk"
    if are_on_same_disk(folder, temporary):
        return Disk(f"its disk, which also holds {name},", free, 2, advice)
    if temporary_free < free:
        return Disk(name, temporary_free, 1, advice)
    return Disk("its disk", free, 1)


def free_space(path: Path) -> float:
    """Return the free bytes on a disk; infinity if its file system reports no size."""
    usage = shutil.disk_usage(path)
    return usage.free if usage.total else math.inf


def are_on_same_disk(one: Path, other: Path) -> bool:
    """Return whether two directories are on the same file system."""
    return one.stat().st_dev == other.stat().st_dev


def temporary_directory() -> Path:
    """Return the directory that SQLite uses (https://sqlite.org/tempfiles.html), not Python's."""
    chosen = [os.environ.get(name, "") for name in SQLITE_TMPDIR_VARIABLES]
    names = (*chosen, "/var/tmp", "/usr/tmp", "/tmp")  # noqa: S108 -- only measured
    writable = (Path(name) for name in names if os.access(name, os.W_OK | os.X_OK))
    return next(filter(Path.is_dir, writable), None) or Path.cwd()


def _megabytes(size: float) -> str:
    return f"{size / 1e6:,.1f}"


@frozen
class Mount:
    """A mounted file system."""

    kind: str | None = None
    """Its type; None if that is unknown."""
    is_single_file: bool = False


def filesystem_of(path: Path) -> str | None:
    """Return the type of the file system that holds a path; None if it is unknown."""
    return mount_of(path).kind


def mount_of(path: Path) -> Mount:
    """Return the mount that holds a path."""
    real = Path(os.path.realpath(path))  # unlike `resolve`, it tolerates symlink loops
    if real.drive and not real.drive.endswith(":"):  # a Windows share, or a drive mapped to one
        return Mount("smb")
    try:
        lines = MOUNTS.read_text(encoding="utf-8", errors="surrogateescape").splitlines()
    except OSError:
        return Mount()
    kinds: dict[Path, str] = {}
    for line in lines:
        _, point, kind, *_ = line.split(" ")
        point = re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), point)
        kinds[Path(point)] = kind  # what is mounted over another comes later
    nearest = next((kinds[each] for each in (real, *real.parents) if each in kinds), None)
    return Mount(nearest, is_single_file=real in kinds and os.path.isfile(real))  # noqa: PTH113 -- it never raises


@contextmanager
def locked_by_reader(path: str) -> Iterator[None]:
    """Keep SQLite from locking a file exclusively, even in this process."""
    with Path(path).open("rb") as file:
        if sys.platform == "linux":
            fcntl.fcntl(file, F_OFD_SETLKW, struct.pack("hhqqi", fcntl.F_RDLCK, 0, 0, 0, 0))
        else:  # on macOS and the BSDs, this kind of lock conflicts with SQLite's
            fcntl.flock(file, fcntl.LOCK_SH)
        yield
