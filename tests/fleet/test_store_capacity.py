"""On an overloaded store, starting tasks takes precedence over expiring them."""

import logging
import math
from datetime import timedelta
from statistics import mean

import pytest

from buquet import TaskStatus
from buquet.worker.claim import latency
from buquet.worker.scheduler.remote.congestion import Congestion
from buquet.worker.scheduler.remote.risky_reads import RiskyReads
from tests.fleet.capacity import Queueing, Throttling
from tests.fleet.fleet import new_fleet
from tests.fleet.overload import App, bounded_fan_outs, share_started_after_spike
from tests.simulation.engine import SimClock
from tests.simulation.faults.planting import returns, skip
from tests.support.planted_faults import caught

WARNING = "The store is slow"


def recovered_share(store_class, capacity, seed, **options):
    with new_fleet(seed, "aws") as fleet, bounded_fan_outs():
        app = App(fleet, 4)
        share = share_started_after_spike(app, store_class(fleet, capacity), **options)
        assert not app.late_starts()
        return share


@pytest.fixture
def app():
    """One worker that has seen how fast its store can be."""
    with new_fleet(1, "aws") as fleet, bounded_fan_outs():
        logging.disable(logging.NOTSET)
        app = App(fleet)
        fleet.queue.pause("paused")
        app.traffic(2, 10)
        yield app


def expire_soon(fleet, count, seconds):
    """Submit tasks that can't run. Return a list that gets the delay of each `on_expired` call."""
    delays = []
    deadline = fleet.engine.now() + timedelta(seconds=seconds)
    for _ in range(count):
        fleet.submit(0, "paused", expires_at=deadline)

    @fleet.workers[0].on_expired
    def note_delay(_task):
        delays.append((fleet.engine.now() - deadline).total_seconds())

    return delays


@pytest.mark.parametrize("store_class", [Queueing, Throttling])
def test_tasks_start_again_within_a_minute_of_a_spike(store_class):
    assert recovered_share(store_class, 50, seed=1, ttl=20) >= 0.9


@pytest.mark.heavy
@pytest.mark.parametrize(("capacity", "ttl"), [(50, 20), (100, 10)])
@pytest.mark.parametrize("store_class", [Queueing, Throttling])
def test_recovery_from_a_spike_over_three_seeds(store_class, capacity, ttl, record_property):
    shares = [recovered_share(store_class, capacity, seed, ttl=ttl) for seed in (1, 2, 3)]

    record_property("share", shares)
    assert mean(shares) >= 0.9


def test_worker_that_starts_on_an_overloaded_store_runs_new_tasks_and_expires_the_rest():
    with new_fleet(1, "aws") as fleet, bounded_fan_outs():
        late_ids = [fleet.submit({"takes": 0}, ttl_seconds=0.01) for _ in range(600)]
        Queueing(fleet, 50)
        app = App(fleet, 4)

        app.traffic(2, 45, ttl_seconds=10)
        new_ids = app.traffic(2, 20, ttl_seconds=10)
        fleet.run(200)

        assert mean(task_id in fleet.waits for task_id in new_ids) >= 0.9
        assert {fleet.queue.get(task_id).status for task_id in late_ids} == {TaskStatus.EXPIRED}


def test_large_fleet_does_not_overload_its_store_with_lost_reads():
    with new_fleet(1, "aws") as fleet, bounded_fan_outs():
        app = App(fleet, 16)
        fleet.run(15)
        Queueing(fleet, 100)

        app.traffic(9, 40)
        ids = app.traffic(9, 10)
        app.traffic(9, 8)

        assert mean(fleet.waits.get(task_id, math.inf) < 8 for task_id in ids) >= 0.9


@pytest.mark.parametrize(
    ("delay", "count"),
    [pytest.param(1, 1, id="new baseline"), pytest.param(1.6, 2, id="too slow for a baseline")],
)
def test_slow_store_causes_a_warning_every_five_minutes(app, caplog, delay, count):
    app.fleet.cloud.delay = lambda _: delay

    app.traffic(0.5, 400)

    warnings = [message for message in caplog.messages if WARNING in message]
    assert len(warnings) == count
    assert "more workers may not help" in warnings[0]


def test_distant_store_causes_no_warning(caplog):
    with new_fleet(1, "far") as fleet:
        logging.disable(logging.NOTSET)
        app = App(fleet, 2)

        app.traffic(8, 60, ttl_seconds=10)

    assert len(app.starts) > 400
    assert WARNING not in caplog.text


@pytest.mark.parametrize(
    "trouble",
    [("delay", lambda _: 1.5), ("fault", lambda _: "refuses"), ("fault", lambda _: "hangs")],
    ids=["slow", "refuses", "hangs"],
)
def test_expiry_is_prompt_again_when_the_store_has_recovered(app, trouble):
    delays = expire_soon(app.fleet, 300, seconds=38)
    app.traffic(30, 6)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(app.fleet.cloud, *trouble)
        app.traffic(3, 30)
    app.fleet.run(20)

    assert len(delays) == 300
    assert max(delays) < 5


def test_postponed_expiry_catches_up_within_seconds_of_the_stores_recovery(app):
    delays = expire_soon(app.fleet, 300, seconds=15)
    app.fleet.cloud.delay = lambda _: 1
    app.traffic(2, 30)
    assert len(delays) < 100

    app.fleet.cloud.delay = lambda _: 0
    app.traffic(2, 12)

    assert len(delays) == 300


def test_cpu_bound_handlers_neither_limit_expiry_nor_cause_a_warning(app, caplog, monkeypatch):
    sleep = SimClock.sleep

    def sleep_and_wait_for_the_gil(clock, seconds):
        is_gil_free = app.fleet.engine.time % 0.1 < 0.02  # sometimes a thread is lucky
        sleep(clock, seconds + (0 if is_gil_free else 0.04))

    monkeypatch.setattr(SimClock, "sleep", sleep_and_wait_for_the_gil)
    app.fleet.cloud.delay = lambda _: 20 * 0.04  # a request waits for the GIL about twenty times
    delays = expire_soon(app.fleet, 30, seconds=50)

    app.traffic(2, 60)

    assert len(delays) == 30
    assert max(delays) < 7
    assert WARNING not in caplog.text


PLANTED_FAULTS = [
    caught(
        "expiry does not make way on an overloaded store",
        Congestion.note_claim,
        skip,
        test_tasks_start_again_within_a_minute_of_a_spike,
    ),
    caught(
        "workers keep racing for their peers' tasks",
        RiskyReads.must_wait,
        returns(False),
        test_large_fleet_does_not_overload_its_store_with_lost_reads,
    ),
    caught(
        "expiry stays slow after the store has recovered",
        Congestion._adjust_window,
        skip,
        test_postponed_expiry_catches_up_within_seconds_of_the_stores_recovery,
    ),
    caught(
        "a busy CPU is taken for a slow store",
        latency._measure_cpu_wait,
        returns(0),
        test_cpu_bound_handlers_neither_limit_expiry_nor_cause_a_warning,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
