"""What tasks cost while they can't start, and that a sweep still notices when they can."""

from datetime import timedelta
from unittest import mock

import pytest

from buquet.sweeper import blocked
from tests.fleet.fleet import MONTH, PRICES
from tests.support.marks import heavy

LATER = timedelta(days=3)
MANY = 2 * blocked.MAX_BLOCKED_TO_REREAD_ALL

IDLE = 6.1
"""Dollars a month for a worker beside an empty queue."""


def dollars_a_month(fleet):
    """Measure an hour, so that it has each hourly read once."""
    fleet.latency = 0
    fleet.start()
    fleet.run(480)
    fleet.calls.clear()
    fleet.run(3600)
    return sum(price * fleet.calls[name] for name, price in PRICES.items()) / 3600 * MONTH


def pairs(fleet, count, task_type="work", **options):
    parents = [fleet.submit(0, task_type, **options) for _ in range(count)]
    return [(each, fleet.submit(0, depends_on=each)) for each in parents]


@pytest.mark.parametrize("task_type", ["work", heavy("other")], ids=["paused", "no worker"])
def test_tasks_that_nobody_runs_cost_little(fleet, task_type, record_property):
    fleet.queue.pause("work")
    for _ in range(1000):
        fleet.submit(0, task_type)

    record_property("dollars", dollars := dollars_a_month(fleet))

    assert dollars < IDLE + 1.6


def test_paused_sequences_cost_little(fleet):
    fleet.queue.pause("work")
    for key in range(200):
        fleet.submit_batch([0, 0], order_key=str(key))

    assert dollars_a_month(fleet) < IDLE + 1


@pytest.mark.parametrize(("count", "most"), [(100, 0.7), heavy(500, 1.1)])
def test_a_long_wait_for_dependencies_costs_little(fleet, count, most, record_property):
    pairs(fleet, count, delay=LATER)

    record_property("dollars", dollars := dollars_a_month(fleet))

    assert dollars < IDLE + most
    assert not fleet.waits


def kill_after_a_write_of(fleet, task_id, status):
    """Start a worker for the type "other", which dies as soon as it has stored a status."""

    def on_request(store, operation, key, body=b"", *_, **__):
        if key == f"tasks/{task_id}.json" and f'"status":"{status}"'.encode() in body:
            doomed.die()

    fleet.start(types=("other",), sweep_interval=None, threads=1)
    doomed, fleet.on_request = fleet.processes[-1], on_request


@pytest.mark.each_value_once
@pytest.mark.parametrize("waited", [250, 370])
@pytest.mark.parametrize("options", [{}, {"delay": LATER}], ids=["no worker", "delayed"])
@pytest.mark.parametrize("end", ["completed", "cancelled"])
def test_a_crash_delays_a_wake_up_by_four_minutes_at_most(fleet, end, options, waited):
    (parent, child), *_ = pairs(fleet, MANY, "other", **options)
    fleet.start()
    fleet.run(waited)

    # The operator dies too, and leaves the old entry behind.
    with (
        mock.patch.object(fleet.queue.ledger, "wake"),
        mock.patch.object(fleet.queue.store, "_pending_deletes"),
    ):
        if end == "cancelled":
            fleet.queue.cancel(parent)
        else:
            if options:
                fleet.queue.run_now(parent)
            kill_after_a_write_of(fleet, parent, end)
    fleet.run(5)
    assert fleet.queue.get(parent).status == end
    assert fleet.queue.get(child).is_waiting
    fleet.run(235)

    assert fleet.queue.get(child).status == end


def test_a_paused_task_is_recovered_although_no_heartbeat_has_named_it(fleet):
    first, *_ = [fleet.submit(0, "other") for _ in range(MANY)]
    fleet.start()
    fleet.run(184)
    kill_after_a_write_of(fleet, first, "running")
    fleet.run(2)
    fleet.queue.pause("other")
    assert fleet.queue.get(first).status == "running"

    fleet.run(125)

    assert fleet.queue.get(first).history[-1].event == "recovered"


def test_blocked_tasks_expire_on_time(fleet):
    parent = fleet.submit(0, delay=LATER)
    ids = [
        fleet.submit(0, "other", ttl_seconds=500, depends_on=needs)
        for needs in MANY * [parent, None]
    ]
    fleet.start(threads=1)
    fleet.submit(9999)

    fleet.run(565)

    assert {fleet.queue.get(each).history[-1].event for each in ids} == {"expired"}


@pytest.mark.parametrize(
    ("workers", "gets", "seconds"), [(1, 8, 28), (4, 10, 12), heavy(16, 20, 8)]
)
def test_a_join_of_single_tasks_starts_soon_after_few_reads(
    fleet, workers, gets, seconds, record_property
):
    parts = [fleet.submit(fleet.vary(0.25)) for _ in range(600)]
    join = fleet.submit(0, depends_on=parts)
    fleet.calls.clear()
    fleet.start(workers)
    begun = fleet.engine.time

    fleet.finish()
    took = fleet.engine.time - begun
    fleet.run(3)

    record_property("gets, seconds", (fleet.calls["get"] / 600, took))
    assert list(fleet.waits)[-1] == join
    assert fleet.calls["get"] <= gets * 600
    assert took <= seconds
