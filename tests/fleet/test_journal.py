"""What the journal costs a fleet, and what lists see of a fleet at work."""

import random

import pytest

from buquet import StoreAccessDenied
from buquet.store import journal
from buquet.testing import FakeClock
from tests.fleet.fleet import PRICES, new_fleet, without_journal
from tests.support.bucket import Bucket, assert_same_tasks
from tests.support.marks import heavy

BACKLOG = 1000
"""A rate with which no fleet here keeps up."""


def run_traffic(workers, rate, takes, *, on_request=None):
    """Return the price of some tasks and their mean wait. They arrive alike in each call."""
    arrivals, tasks = random.Random(1), 300
    with new_fleet() as fleet:
        fleet.on_request = on_request or fleet.on_request
        fleet.start(workers)
        fleet.run(65)
        fleet.calls.clear()
        for _ in range(tasks):
            fleet.run(arrivals.expovariate(rate))
            fleet.submit(takes * arrivals.uniform(0.5, 1.5))
        fleet.finish()
        dollars = sum(price * fleet.calls[name] for name, price in PRICES.items())
        return dollars, sum(fleet.waits.values()) / tasks


def run_traffic_as_0_6(*workload):
    with without_journal():
        return run_traffic(*workload)


@pytest.mark.parametrize(
    ("workers", "rate", "takes"),
    [
        heavy(1, 0.5, 0.25),
        (1, 5, 0.25),
        heavy(1, BACKLOG, 8),
        heavy(4, 0.2, 0.25),
        heavy(4, 1.16, 0.25),
        heavy(4, 2, 1),
        (4, BACKLOG, 1),
        heavy(8, 5, 8),
        (16, 5, 0.25),
    ],
)
def test_journal_adds_little_cost_and_no_latency(workers, rate, takes):
    old_price, old_wait = run_traffic_as_0_6(workers, rate, takes)

    price, wait = run_traffic(workers, rate, takes)

    assert old_price < price <= (1.12 if workers == 1 else 1.2) * old_price
    assert wait == pytest.approx(old_wait, rel=0.05, abs=0.05)


def test_submits_and_idle_workers_make_no_request_for_the_journal(fleet):
    keys = []
    fleet.on_request = lambda store, operation, key, *_, **__: keys.append(str(key))
    fleet.start(2)

    fleet.submit(0, task_type="unserved")
    fleet.submit_batch([0, 0], delay=3600)
    fleet.run(400)

    assert len(keys) > 400
    assert not [key for key in keys if "journal" in key]


def test_worker_denied_journal_access_costs_the_same_as_0_6():
    def deny(store, operation, key, *_, **__):
        if str(key).startswith(journal.JOURNAL):
            raise StoreAccessDenied("The policy denies the journal.")

    old_price, _ = run_traffic_as_0_6(1, 2, 0.25)

    price, _ = run_traffic(1, 2, 0.25, on_request=deny)

    assert price == pytest.approx(old_price, rel=0.02)


def test_the_entries_of_many_long_tasks_go_as_soon_as_those_of_short_ones(fleet):
    """Until then, estimated counts take them for a backlog."""
    fleet.start(threads=120)
    for _ in range(115):
        fleet.submit(10)

    fleet.finish()
    fleet.run(1.5)

    assert len(list(fleet.queue.ledger.entries())) < 5


def copy_of(fleet):
    """Return the fleet's bucket as it is now, for lists outside the simulation."""
    bucket = Bucket(FakeClock(fleet.bucket.now()))
    bucket.store._objects = fleet.bucket._objects.copy()
    bucket.store._keys = fleet.bucket._keys.copy()
    return bucket


@pytest.mark.parametrize("seed", range(3))
def test_lists_have_the_last_tasks_of_killed_workers_and_of_batches_that_have_partly_ended(seed):
    with new_fleet(seed) as fleet:
        fleet.start(2)
        fleet.traffic(5, 10)
        since = fleet.bucket.now()
        fleet.submit_batch([0.1] * 5 + [600])
        fleet.traffic(5, 5)
        for process in fleet.processes:
            process.die()
        buckets = [copy_of(fleet)]
        fleet.start()  # which tidies up after the dead, and runs the long task again
        fleet.run(200)
        buckets.append(copy_of(fleet))

    for bucket in buckets:
        assert bucket.assert_list(status="completed", since=since)["list"] < 10
        bucket.assert_list(since=since)
        bucket.assert_list(limit=50)


@pytest.mark.parametrize(
    ("batch_size", "is_growing"), [heavy(1, False), (1, True), heavy(10, False)]
)
def test_listing_latest_50_is_cheap_during_a_large_backlog(batch_size, is_growing):
    with new_fleet() as fleet:
        for _ in range(10_000 // batch_size):
            fleet.submit_batch([fleet.vary(1) for _ in range(batch_size)])
            fleet.run(0.03)
        fleet.start(2)
        fleet.traffic(3 * is_growing, 30)
        bucket = copy_of(fleet)

    for filters in ({}, {"status": "completed"}, {"status": "pending"}, {"task_type": "work"}):
        queue = bucket.queue()
        listed = list(queue.list(limit=50, **filters))
        assert queue.store.requests.total() <= 200
        assert_same_tasks(listed, bucket.stored(**filters), 50, lag=3)
