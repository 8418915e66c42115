"""The cache of workers' records, which all workers of a `Queue` share."""

from datetime import timedelta

import pytest

from buquet import Queue
from buquet.core.records import WorkerRecord
from buquet.store import MemoryStore
from buquet.testing.conformance import at_once


@pytest.mark.long
@pytest.mark.free_threaded
def test_workers_of_one_queue_list_their_peers_at_the_same_time():
    queue = Queue(MemoryStore())
    workers = queue.ledger.workers
    now = queue.now()
    for number in range(4):
        record = WorkerRecord(
            id=f"worker-{number}",
            host="host",
            pid=1,
            threads=1,
            task_types=(),
            started_at=now,
            heartbeat_at=now,
            lease_expires_at=now + timedelta(hours=1),
        )
        workers.write(record, None)

    def count_peers(number):
        return {len(workers.live(now, but=f"worker-{number}")) for _ in range(1000)}

    assert at_once(count_peers, threads=4) == [{3}] * 4
