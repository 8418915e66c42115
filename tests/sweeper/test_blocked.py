"""Sweeps don't keep reading the batches that can't make progress."""

from buquet.sweeper import blocked
from buquet.testing import FaultyStore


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
