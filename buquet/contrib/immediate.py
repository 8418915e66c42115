"""The worker that a Django or Flask site provides in immediate mode."""

from __future__ import annotations

from collections.abc import Callable

from buquet.client.immediate import Immediate
from buquet.client.loop import Join
from buquet.testing.sandbox import once_per_test
from buquet.worker.worker import Worker, join_of


def site_drain(immediate: Immediate, make: Callable[[], Worker]) -> Join:
    """Return the site's part in a loop. Each test gets a worker with unused rate limits."""

    @once_per_test
    def worker() -> Join:
        join = join_of(make())
        immediate.workers.remove(join)  # where it would outlast the test
        return join

    return lambda loop: worker()(loop)  # noqa: PLW0108 -- the worker is made on first use
