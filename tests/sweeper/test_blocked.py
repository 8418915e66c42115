"""Sweeps don't keep reading the batches that can't make progress."""

from buquet.sweeper import blocked
from buquet.testing import FaultyStore
from tests.support.helpers import World


def test_sweep_rereads_an_unchanged_dependency_instead_of_its_dependents(world, queue, monkeypatch):
    monkeypatch.setattr(blocked, "MAX_BLOCKED_TO_REREAD_ALL", 1)
    parents = queue.submit_many([("ok", None)] * 2)
    dependents = [queue.submit("ok", depends_on=parents) for _ in range(3)]
    store = FaultyStore(world.store)
    sweeper = world.sweeper(world.queue(store, seed=2))

    def sweep_and_count_read_dependents():
        world.clock.advance(minutes=10)
        store.calls.clear()
        sweeper.sweep_once()
        return sum(any(task.batch_id in call.key for call in store.calls) for task in dependents)

    assert sweep_and_count_read_dependents() == 3
    assert sweep_and_count_read_dependents() == 0


def sequence(queue, length):
    """Submit tasks with one order key, each in its own batch."""
    return [queue.submit("ok", order_key="key", priority=n % 2) for n in range(length)]


def test_a_sweeps_reads_do_not_grow_with_a_blocked_sequence():
    reads = []
    for length in (4, 20):
        world = World()
        sequence(world.queue(), length)
        world.clock.advance(minutes=10)
        store = FaultyStore(world.store)

        report = world.sweeper(world.queue(store, seed=2)).sweep_once()

        assert report.backlog["ok"].waiting == length - 1
        reads.append(sum(call.op == "get" for call in store.calls))

    assert reads[1] == reads[0]


def test_one_sweep_gives_a_batch_its_turn_although_stale_entries_precede_it(world, queue):
    *finished, last = sequence(queue, 5)
    stale_keys = set(world.ready())
    queue.ledger.wake = lambda *_, **__: None  # as if the process had died
    for task in finished:
        queue.cancel(task.id)
    for key in stale_keys - set(world.ready()):
        world.store.put(key, b"")
    world.clock.advance(minutes=10)
    assert queue.get(last.id).is_waiting

    world.sweeper().sweep_once()

    assert not queue.get(last.id).is_waiting
