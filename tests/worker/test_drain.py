"""What a drain keeps in memory."""

from buquet.worker.drain import drain


def test_drain_keeps_a_bounded_number_of_batches_in_memory(world, queue, monkeypatch):
    monkeypatch.setattr(drain, "MAX_CACHED_BATCHES", 2)
    cache_sizes = []
    keep = drain.Drain._keep

    def keep_and_measure(self, loaded):
        keep(self, loaded)
        cache_sizes.append(len(self._cache))

    monkeypatch.setattr(drain.Drain, "_keep", keep_and_measure)
    ids = [queue.submit("ok").id for _ in range(6)]

    world.worker().drain()

    assert sorted(world.runs) == sorted(ids)
    assert max(cache_sizes) == 2
