"""The worker that a Django or Flask site provides in immediate mode."""

from __future__ import annotations

from collections.abc import Callable

from buquet.client.immediate import Immediate
from buquet.testing.sandbox import once_per_test
from buquet.worker import Worker


def site_drain(immediate: Immediate, make: Callable[[], Worker]) -> Callable[[], object]:
    """Return a function that runs what is due. Each test gets a worker with unused rate limits."""

    @once_per_test
    def worker() -> Worker:
        new = make()
        immediate.workers.remove(new.drain)  # where it would outlast the test
        return new

    return lambda: worker().drain()
