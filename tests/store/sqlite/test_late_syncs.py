"""On Linux, a plain submit waits for the disk after it has released the write lock."""

import errno
import os
import sys
from pathlib import Path

import pytest

from buquet import Queue
from buquet.client.submit import insert, promised
from buquet.concurrency.group_commit import PendingWrite
from buquet.errors import StoreUnclear, SubmitUnclear
from buquet.store import Change
from buquet.store.sqlite import SqliteStore, files
from tests.store.sqlite.files import is_writable, pragma, query

pytestmark = [
    pytest.mark.no_wine,
    pytest.mark.skipif(sys.platform != "linux", reason="Elsewhere, SQLite makes all syncs."),
]

FULL = 2


@pytest.fixture
def syncs(sqlite_store, monkeypatch):
    """For each of buquet's own syncs: its file, the rows so far, and whether others can write."""
    seen = []

    def note(descriptor):
        [(rows,)] = query(sqlite_store.path, "SELECT count(*) FROM buquet_objects")
        name = Path(f"/proc/self/fd/{descriptor}").readlink().name
        seen.append((name, rows, is_writable(sqlite_store.path)))

    monkeypatch.setattr(os, "fdatasync", note)
    return seen


def fail_to_sync(_):
    raise OSError(errno.EIO, "Input/output error")


def early(store, key, **options):
    begun = store.clock.monotonic()
    return Change(key, b"{}", None, is_conditional=False, begun=begun, **options)


def test_submit_syncs_the_log_after_its_commit_while_others_can_write(sqlite_store, syncs):
    Queue(sqlite_store).submit("job")

    assert syncs == [(f"{sqlite_store.path.name}-wal", 1, True)]
    assert pragma(sqlite_store, "synchronous") != FULL


@pytest.mark.parametrize("option", ["unique", "idempotency_key", "order_key"])
def test_task_with_a_key_is_on_disk_before_others_can_find_it(sqlite_store, syncs, option):
    Queue(sqlite_store).submit("job", **{option: "key"})

    assert (syncs, pragma(sqlite_store, "synchronous")) == ([], FULL)


def test_task_with_a_promised_id_is_on_disk_before_others_can_find_it(sqlite_store, syncs):
    queue = Queue(sqlite_store)
    group = promised.with_batch_id([queue.intake.item("job", None, {})], queue.now())

    insert.store(queue.ledger, group)

    assert (syncs, pragma(sqlite_store, "synchronous")) == ([], FULL)


def test_result_that_shares_a_commit_with_a_submit_does_not_show_early(sqlite_store, syncs):
    result, submit = early(sqlite_store, "result"), early(sqlite_store, "new", may_show_early=True)

    sqlite_store.commit_many([result, submit])

    assert (syncs, pragma(sqlite_store, "synchronous")) == ([], FULL)


def test_submit_is_unclear_if_its_sync_fails(sqlite_store, monkeypatch):
    monkeypatch.setattr(os, "fdatasync", fail_to_sync)

    with pytest.raises(SubmitUnclear):
        Queue(sqlite_store).submit("job")


def test_group_is_not_written_again_after_a_failed_sync(sqlite_store, monkeypatch):
    def fail_once(log):
        monkeypatch.setattr(os, "fdatasync", os.fsync)
        fail_to_sync(log)

    monkeypatch.setattr(os, "fdatasync", fail_once)
    changes = [early(sqlite_store, key, may_show_early=True) for key in "ab"]
    writes = [PendingWrite(sqlite_store._make_operation(change)) for change in changes]

    sqlite_store._writes.write_all(writes)

    assert [type(write.error) for write in writes] == [StoreUnclear] * 2


@pytest.fixture
def settled_folders(monkeypatch):
    """Treat every folder as if it had last changed long ago."""
    monkeypatch.setattr(files, "FILE_CLOCK_TICK_SECONDS", -60)
    monkeypatch.setattr(files, "COARSE_FILE_CLOCK_TICK_SECONDS", -60)


@pytest.mark.usefixtures("settled_folders")
def test_log_is_not_looked_at_while_its_folder_is_unchanged(sqlite_store, monkeypatch):
    sqlite_store.put("first", b"")
    stat, seen = os.stat, set()
    monkeypatch.setattr(os, "stat", lambda path, **more: seen.add(str(path)) or stat(path, **more))

    sqlite_store.put("second", b"")

    assert seen == {str(sqlite_store.path.parent)}


@pytest.mark.usefixtures("settled_folders")
def test_removal_from_a_quiet_folder_is_noticed(tmp_path):
    store = SqliteStore(tmp_path / "queue.db")
    store.put("first", b"")
    os.utime(tmp_path, (0, 0))  # or the removal might fall into the same tick of the clock
    store.put("second", b"")

    for path in tmp_path.glob("queue.db*"):
        path.unlink()
    store.put("third", b"")

    assert query(store.path, "SELECT key FROM buquet_objects") == [("third",)]
    store.close()


@pytest.mark.usefixtures("settled_folders")
def test_changed_link_in_another_folder_is_noticed(tmp_path):
    (tmp_path / "data").mkdir()
    link = tmp_path / "queue.db"
    link.symlink_to("data/old.db")
    store = SqliteStore(link)
    store.put("first", b"")

    link.unlink()
    link.symlink_to("new.db")
    store.put("second", b"")

    assert query(tmp_path / "new.db", "SELECT key FROM buquet_objects") == [("second",)]
    store.close()


def test_folder_that_has_just_changed_has_no_version(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "FILE_CLOCK_TICK_SECONDS", 3600)
    monkeypatch.setattr(files, "COARSE_FILE_CLOCK_TICK_SECONDS", 3600)

    assert files._folder_version(str(tmp_path), None) is None
