"""A disk that lacks space: nothing is lost, and the space that was free stays free."""

import resource
import shutil
import sqlite3
from contextlib import closing, contextmanager
from types import SimpleNamespace

import pytest

from buquet.errors import StoreUnavailable
from buquet.store.sqlite import disk
from buquet.store.sqlite.compact import compact
from buquet.store.sqlite.pool import CREATE_TABLE

MB = 10**6


def old_file(folder, *, count, key_size=10, body_size=0):
    path = folder / "queue.db"
    with closing(sqlite3.connect(path)) as file, file:
        file.execute("PRAGMA journal_mode = WAL")
        file.execute(f"{CREATE_TABLE} WITHOUT ROWID")
        rows = ((f"{number:0{key_size}}", bytes(body_size)) for number in range(count))
        file.executemany("INSERT INTO buquet_objects VALUES (?, 'etag', 0, ?)", rows)
    return path


def state(path):
    sizes = {each.name: each.stat().st_size for each in path.parent.glob(f"{path.name}*")}
    with closing(sqlite3.connect(path)) as file:
        rows = file.execute("SELECT * FROM buquet_objects ORDER BY key").fetchall()
        return sizes, rows, file.execute("PRAGMA journal_mode").fetchall()


@contextmanager
def no_file_grows_beyond(size):
    """The kernel refuses such a write, as on a full disk, and this takes no privileges."""
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


@pytest.fixture
def disks(tmp_path, monkeypatch):
    """What the file systems report."""
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    disks = SimpleNamespace(total=100 * MB, own=50 * MB, temporary=50 * MB)

    def usage(path):
        free = disks.temporary if path == temporary else disks.own
        return SimpleNamespace(total=disks.total, free=free)

    monkeypatch.setattr(shutil, "disk_usage", usage)
    monkeypatch.setenv("SQLITE_TMPDIR", str(tmp_path / "missing"))
    monkeypatch.setenv("TMPDIR", str(temporary))
    return disks


@pytest.fixture
def large_old_file(tmp_path):
    return old_file(tmp_path, count=500, body_size=1956)  # 1 MB of data


def test_a_conversion_reuses_the_pages_of_the_old_layout(tmp_path):
    path = old_file(tmp_path, count=200, body_size=3000)
    size, rows = path.stat().st_size, state(path)[1]

    with no_file_grows_beyond(size):
        compact(path)

    sizes, *contents = state(path)
    assert sum(sizes.values()) < size
    assert contents == [rows, [("wal",)]]


def test_a_conversion_that_outgrows_the_disk_gives_its_space_back(tmp_path):
    path = old_file(tmp_path, count=2000, key_size=200)  # the new layout has each key twice
    with closing(sqlite3.connect(path)) as file:  # so that a log would fit below the limit
        file.execute("CREATE TABLE other AS SELECT zeroblob(2000000)")
    before = state(path)

    with no_file_grows_beyond(path.stat().st_size + 100_000), pytest.raises(StoreUnavailable):
        compact(path)

    assert state(path) == before


@pytest.mark.parametrize(
    ("own", "temporary", "is_shared", "expected"),
    [
        (0.9, 50, False, r"its disk has 0\.9 MB free, and needs 1\.0 to 2\.0 MB"),
        (50, 0.9, False, r"the temporary directory '.*/temporary' has 0\.9 MB .* SQLITE_TMPDIR"),
        (1.9, 1.9, True, r"also holds the temporary directory .* needs 2\.0 to 4\.0 MB"),
    ],
)
def test_compact_first_says_which_disk_lacks_how_much(
    large_old_file, disks, monkeypatch, own, temporary, is_shared, expected
):
    disks.own, disks.temporary = own * MB, temporary * MB
    if not is_shared:
        monkeypatch.setattr(disk, "are_on_same_disk", lambda *_: False)
    before = state(large_old_file)

    with pytest.raises(StoreUnavailable, match=expected):
        compact(large_old_file)

    assert state(large_old_file) == before


def test_a_temporary_directory_that_fills_up_is_named(large_old_file, disks, monkeypatch):
    def connect(*arguments, real=sqlite3.connect, **options):
        class Cramped(sqlite3.Connection):
            def executescript(self, script):
                if "CREATE TEMP TABLE" in script:
                    self.execute("PRAGMA temp.max_page_count = 10")
                return super().executescript(script)

        return real(*arguments, factory=Cramped, **options)

    disks.temporary = 1.1 * MB
    before = state(large_old_file)
    monkeypatch.setattr(disk, "are_on_same_disk", lambda *_: False)
    monkeypatch.setattr(sqlite3, "connect", connect)

    with pytest.raises(StoreUnavailable, match=r"temporary' has 1\.1 MB free, and needs 1\.1 to"):
        compact(large_old_file)

    assert state(large_old_file) == before


def test_without_a_writable_temporary_directory_sqlite_uses_the_current_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("os.access", lambda *_: False)

    assert disk.temporary_directory() == tmp_path


def test_a_large_write_must_fit_into_both_the_log_and_the_file(sqlite_store, disks):
    disks.own = 3 * MB

    with pytest.raises(StoreUnavailable, match=r"has 3\.0 MB free, and a write needs 4\.0 MB"):
        sqlite_store.put("large", bytes(2 * MB))

    assert sum(each.stat().st_size for each in sqlite_store.path.parent.iterdir()) < 0.1 * MB
    sqlite_store.put("smaller", bytes(1_400_000))
    sqlite_store.delete(["smaller"])
    sqlite_store.put("large", bytes(2 * MB))  # mostly into the pages that are free now
    assert len(sqlite_store.get("large").body) == 2 * MB


def test_a_file_system_that_reports_no_size_is_not_full(sqlite_store, disks):
    disks.total = disks.own = 0

    sqlite_store.put("large", bytes(2 * MB))

    assert len(sqlite_store.get("large").body) == 2 * MB
