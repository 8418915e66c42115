"""Many threads that read a SQLite store at the same time."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from buquet.store.sqlite import SqliteStore
from buquet.store.sqlite.pool import MAX_READERS
from tests.support.helpers import wait_until


def test_readers_share_a_few_connections_and_hold_up_no_write(tmp_path):
    """With a connection each, hundreds of waiting threads would run out of descriptors."""
    readers = 3 * MAX_READERS
    may_finish = threading.Event()
    connections = []

    def read_slowly(connection):
        connections.append(connection)
        return may_finish.wait(60)

    with closing(SqliteStore(tmp_path / "queue.db")) as store, ThreadPoolExecutor(readers) as pool:
        store.put("key", b"old")
        reads = [pool.submit(store._pool.lend, read_slowly, to_read=True) for _ in range(readers)]
        wait_until(lambda: all(read.running() for read in reads))
        wait_until(lambda: len(connections) >= MAX_READERS)
        store.put("key", b"new")
        reading = len(connections)
        may_finish.set()

        assert all(read.result(60) for read in reads)
        assert reading == MAX_READERS
        assert len(set(connections)) <= MAX_READERS + 1
        assert store.get("key").body == b"new"
