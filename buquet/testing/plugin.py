"""Pytest fixtures: a queue in memory, and a clock that the test moves."""

from collections.abc import Iterator

import pytest

from buquet.client.queue import Queue, connect
from buquet.client.sandbox import sandboxed_test
from buquet.testing.clock import FakeClock


@pytest.fixture(autouse=True)
def _buquet_sandbox() -> Iterator[None]:
    with sandboxed_test():
        yield


@pytest.fixture
def buquet_clock() -> FakeClock:
    """The clock of `buquet_queue`. It stands still until the test calls `advance`."""
    return FakeClock()


@pytest.fixture
def buquet_queue(buquet_clock: FakeClock) -> Iterator[Queue]:
    """An empty in-memory queue for one test. Your Django or Flask app submits its tasks to it."""
    with connect("memory:", clock=buquet_clock) as queue, sandboxed_test(queue):
        yield queue
