"""A child measures its handler's time itself."""

from datetime import timedelta

import pytest

from buquet import Worker
from buquet.core import timing

pytestmark = pytest.mark.long


def take_an_hour(divisor, context):
    clock_class = type(context.queue.store.clock)
    monotonic = clock_class.monotonic
    clock_class.monotonic = lambda clock: monotonic(clock) + 3600  # only in the child
    return 1 / divisor


def test_the_time_comes_from_the_childs_clock(queue):
    worker = Worker(queue, threads=1)
    worker.task("slow", isolate=True)(take_an_hour)
    queue.submit_many([("slow", 0), ("slow", 1)], max_retries=0)

    worker.run(burst=True)

    ran = {task.status: timing.ran(task, queue.now()) for task in queue.list()}
    assert min(ran["completed"], ran["failed"]) >= timedelta(hours=1)
