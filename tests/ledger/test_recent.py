"""Submits and checks don't download or decode the same batch again and again."""

import logging

import pytest

from buquet import UnknownDependency
from buquet.core import codec, keys
from buquet.ledger import recent
from tests.support.helpers import World, work


@pytest.fixture
def decoded_sizes(monkeypatch):
    decode_batch, sizes = codec.decode_batch, []

    def noting_decode(body, key):
        sizes.append(len(body))
        return decode_batch(body, key)

    monkeypatch.setattr(codec, "decode_batch", noting_decode)
    return sizes


def test_the_bytes_read_grow_linearly_with_the_dependents_of_a_task(decoded_sizes, caplog):
    caplog.set_level(logging.ERROR)
    totals = []
    for count in (30, 90):
        world = World()
        queue = world.queue()
        first = queue.submit("ok")
        for _ in range(count):
            queue.submit("ok", depends_on=first)
        work(world.worker())
        totals.append(sum(decoded_sizes))
        decoded_sizes.clear()
        assert len(world.runs) == count + 1

    assert totals[1] <= 3.3 * totals[0]


def test_a_producer_does_not_decode_its_own_ordered_tasks(queue, decoded_sizes):
    for number in range(70):
        queue.submit("ok", number, order_key="key")

    assert decoded_sizes == []


def test_a_producer_sees_what_others_have_written_since(world, queue):
    other = world.queue(seed=2)
    for number in range(40):
        (other if number % 3 else queue).submit("ok", number, order_key="key")
    world.worker().drain()

    last = queue.submit("ok", 40, order_key="key")

    assert not last.is_waiting
    assert [queue.get(each).input for each in world.runs] == list(range(40))


def test_changing_a_returned_task_does_not_change_the_stored_one(world, queue):
    first = queue.submit("ok", order_key="key", priority=1)
    second = queue.submit("ok", {"sum": [1]}, order_key="key", headers={"user": "a"})
    second.input["sum"].append(2)
    second.headers["user"] = "b"
    killed = world.queue(seed=2)
    killed.ledger.wake = lambda *_, **__: None
    killed.cancel(first.id)

    queue.submit("ok", order_key="key")  # which unblocks the second

    stored = queue.get(second.id)
    assert (stored.is_waiting, stored.input, stored.headers) == (False, {"sum": [1]}, {"user": "a"})


def test_a_dependency_that_was_deleted_since_the_last_submit_is_refused(world, queue):
    first = queue.submit("ok")
    world.worker().drain()
    queue.submit("ok", depends_on=first)
    world.store.delete([keys.batch_key(first.batch_id)])

    with pytest.raises(UnknownDependency):
        queue.submit("ok", depends_on=first)


def test_a_deleted_batch_is_forgotten_after_a_while(world, queue):
    task = queue.submit("ok", order_key="key")
    world.store.delete([keys.batch_key(task.batch_id)])

    world.clock.advance(recent.MAX_AGE_SECONDS + 1)

    assert queue.ledger.recent.load(task.batch_id) is None
