"""What each poll of `buquet tail` costs."""

from buquet.client.query.changes import BatchChanges
from tests.support.bucket import Bucket


def poll_after_one_change(old_batch_count):
    """Assert that a poll finds only the new change, and return that poll's requests."""
    bucket = Bucket()
    with bucket.queue() as queue:
        for _ in range(old_batch_count):
            queue.cancel(queue.submit("ok").id)
    bucket.clock.advance(hours=1)
    since = bucket.clock.now()
    with bucket.queue() as queue:
        task = queue.cancel(queue.submit("ok").id)
    reader = bucket.queue()

    assert BatchChanges(reader.ledger, lambda: False).since(since) == [task.batch_id]
    return reader.store.requests


def test_poll_of_small_bucket_lists_only_the_index_and_the_batches():
    assert poll_after_one_change(old_batch_count=2) == {"list": 2}


def test_poll_of_large_bucket_costs_the_same_with_more_history(monkeypatch):
    for module in ("client.query.changes", "store.memory", "store.base"):
        monkeypatch.setattr(f"buquet.{module}.PAGE", 5)

    assert poll_after_one_change(old_batch_count=5) == poll_after_one_change(old_batch_count=20)
