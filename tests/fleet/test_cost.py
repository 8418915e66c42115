"""What fleets with default settings cost at AWS list prices, and how long tasks wait.

The price of the journal's records has its own bounds, in test_journal.py.
"""

from datetime import timedelta

import pytest

from buquet.worker.scheduler.finding.scans import Scans
from buquet.worker.scheduler.remote.hints import ClaimHints
from buquet.worker.scheduler.roster import FleetPosition
from tests.fleet.fleet import PRICES, measure, without_journal
from tests.simulation.faults.planting import returns, with_altered
from tests.support.planted_faults import caught

HEAVY = pytest.mark.heavy


def without_records(found):
    return found["million"] - found["record"] * PRICES["put"] * 1e6


@pytest.mark.parametrize(
    ("workers", "rate", "takes", "seconds"),
    [
        (1, 5, 0.25, 20),
        (4, 5, 0.25, 30),
        (16, 5, 0.25, 60),
        (16, 5, 8, 60),
        pytest.param(7, 3, 1, 120, marks=HEAVY),
        pytest.param(16, 40, 0.25, 20, marks=HEAVY),
        pytest.param(64, 40, 0.25, 20, marks=HEAVY),
    ],
)
def test_steady_traffic_costs_the_same_for_any_fleet(workers, rate, takes, seconds):
    found = measure(workers, rate=rate, takes=takes, seconds=seconds)

    most = 21 if (rate, takes) == (5, 0.25) else 23
    journal_factor = 1.12 if workers == 1 else 1.2
    assert found["million"] <= most * journal_factor
    assert found["p50"] <= 0.6
    assert found["p99"] <= 3
    assert found["least share"] >= 0.25


def test_delayed_task_does_not_wake_every_worker():
    found = measure(16, rate=2, delay=10, seconds=45)

    assert found["million"] <= 35
    assert found["p99"] <= 0.5


def test_monthly_cost_of_small_fleet_with_light_traffic():
    with without_journal():
        assert measure(4, rate=0.2, seconds=300)["month"] <= 32


@pytest.mark.parametrize(("workers", "tasks"), [(4, 250), pytest.param(16, 3000, marks=HEAVY)])
def test_workers_divide_a_backlog(workers, tasks):
    found = measure(workers, backlog=tasks, takes=1)

    assert without_records(found) <= 18
    assert found["busy"] >= 0.75


@pytest.mark.parametrize(
    ("workers", "batches", "takes", "most"),
    [(1, 3, 0.25, 2), pytest.param(16, 30, 1, 3, marks=HEAVY)],
)
def test_the_tasks_of_a_batch_share_writes(workers, batches, takes, most):
    found = measure(workers, batches=batches, takes=takes)

    assert found["million"] <= most
    assert found["busy"] >= 0.75


def test_empty_tasks_take_three_puts_alone_and_next_to_none_in_batches():
    assert measure(1, backlog=100, takes=0)["put"] <= 3.05
    assert measure(1, batches=8, takes=0)["put"] <= 0.04


@pytest.mark.parametrize(("poll_min", "seconds"), [(0.1, 2), (2, 6)])
def test_a_poll_min_is_honoured_beside_peers(fleet, poll_min, seconds):
    fleet.start(poll_min=timedelta(seconds=poll_min))
    fleet.start(3)
    fleet.traffic(20, 1, takes=0.01)
    polls = []

    def note(store, operation, *arguments, **options):
        if store is fleet.workers[0].queue.store and arguments == ("ready/",):
            polls.append(fleet.engine.time)

    fleet.on_request = note
    fleet.traffic(20, seconds, takes=0.01)

    assert 0.7 * seconds / poll_min <= len(polls) <= seconds / poll_min + 1


def test_nobody_reads_a_task_before_it_is_due(fleet):
    fleet.start(3, sweep_interval=timedelta(seconds=10))
    task = fleet.submit(0, delay=timedelta(seconds=50))
    requests = []
    fleet.on_request = lambda store, operation, key, *_, **__: requests.append(key)

    fleet.run(49.9)
    assert not any(task in key for key in requests)
    fleet.run(0.3)
    assert task in fleet.waits


PLANTED_FAULTS = [
    caught(
        "all workers poll in the same turn",
        FleetPosition.next_turn_to_poll,
        with_altered("rank", 0),
        test_steady_traffic_costs_the_same_for_any_fleet,
        workers=4,
        rate=5,
    ),
    caught(
        "each worker owns every batch",
        FleetPosition.owns,
        returns(True),
        test_workers_divide_a_backlog,
    ),
    caught(
        "claims give no hints",
        ClaimHints.encode,
        returns(""),
        test_steady_traffic_costs_the_same_for_any_fleet,
        workers=16,
        takes=8,
    ),
    caught(
        "every worker wakes for a delayed task",
        Scans._is_for_peer,
        with_altered("_is_remote", False),
        test_delayed_task_does_not_wake_every_worker,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
