"""A list finds the latest completed tasks of a large queue although their workers are gone."""

from buquet.client.query import candidates
from buquet.client.query.listing import Search
from buquet.client.query.selection import Selection
from buquet.core import keys
from tests.support.helpers import World, shrink_pages


def test_stopped_workers_leave_word_of_their_last_tasks(monkeypatch):
    shrink_pages(monkeypatch)
    world, latest = World(), []
    for number in range(3 * candidates.SMALL_QUEUE_BATCHES):  # never read
        world.store.put(keys.batch_key(keys.new_batch_id(number << 112, 0)), b"")
    queue = world.queue()
    for _ in range(3):
        world.clock.advance(minutes=1)
        latest.insert(0, queue.submit("ok").id)
        world.worker().run(burst=True)
    assert queue.workers() == ()

    search = Search(queue.ledger, Selection.of({"status": "completed", "limit": 3}), 10)

    assert [task.id for task in search] == latest
