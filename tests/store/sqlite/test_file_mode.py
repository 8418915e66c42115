"""A new queue file is private, and an existing one keeps its mode."""

import os
import stat
from concurrent.futures import ThreadPoolExecutor

import pytest

from buquet import connect

pytestmark = pytest.mark.no_wine


@pytest.fixture(autouse=True)
def _usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


def modes(folder):
    return {path.name: stat.S_IMODE(path.stat().st_mode) for path in folder.iterdir()}


def test_other_users_cannot_read_a_new_queue_its_log_or_its_backup(tmp_path):
    with connect(path=tmp_path / "q.db") as queue, connect(path=tmp_path / "b.db") as backup:
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(queue.submit, ["greet"] * 8))
        queue.copy_to(backup)

        names = [f"{name}.db{suffix}" for name in "qb" for suffix in ("", "-wal", "-shm")]
        assert modes(tmp_path) == dict.fromkeys(names, 0o640)
        assert len(list(backup.list())) == 8


def test_a_new_queue_behind_a_symbolic_link_is_private(tmp_path):
    (tmp_path / "link.db").symlink_to(tmp_path / "queue.db")

    with connect(path=tmp_path / "link.db") as queue:
        queue.submit("greet")

    assert modes(tmp_path)["queue.db"] == 0o640


def test_an_existing_file_keeps_its_mode(tmp_path):
    (tmp_path / "queue.db").touch()
    (tmp_path / "queue.db").chmod(0o666)

    with connect(path=tmp_path / "queue.db") as queue:
        queue.submit("greet")

        assert set(modes(tmp_path).values()) == {0o666}
