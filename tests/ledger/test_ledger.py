"""When the ledger deletes the index entries that its changes leave behind."""

from buquet.ledger import ledger
from tests.support.bucket import Bucket


def test_loop_of_cancels_deletes_old_entries_in_bulk(monkeypatch):
    monkeypatch.setattr(ledger, "CHANGES_PER_FLUSH", 5)
    bucket = Bucket()
    queue = bucket.queue()
    tasks = [queue.submit("ok") for _ in range(10)]

    for task in tasks:
        queue.cancel(task.id)

    assert queue.store.requests["delete"] == 2
    assert bucket.ready() == []
