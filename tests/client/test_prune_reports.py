"""Pruning deletes what it was asked to, or says what it kept."""

from datetime import timedelta

import pytest

from buquet import Sweeper
from tests.support.helpers import World

DAY = timedelta(days=1)


@pytest.fixture
def queue():
    """Two completed tasks in a batch with a cancelled one, and one with a reserved key."""
    world = World()
    queue = world.queue()
    queue.cancel(queue.submit_many([("ok", n) for n in range(3)])[0].id)
    queue.submit("ok", unique="key", unique_for=30 * DAY)
    world.worker().drain()
    world.clock.advance(days=2)
    return queue


def test_the_report_counts_kept_tasks_by_reason(queue):
    report = queue.prune(older_than=DAY, status="completed")

    assert (report.tasks, report.kept, report.reserved) == (0, 2, 1)


@pytest.mark.parametrize("full", [False, True])
def test_a_single_sweep_prunes(queue, full):
    report = Sweeper(queue, prune_after=DAY).sweep_once(full=full)

    assert len(list(queue.list())) == 1
    assert report.pruned == 3
