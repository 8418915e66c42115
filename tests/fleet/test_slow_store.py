"""A store that is slow or stalls, but isn't overloaded, must not trigger the rules for overload."""

import math

import pytest

from buquet.worker.scheduler import claim_margin
from buquet.worker.scheduler.remote import congestion
from buquet.worker.scheduler.remote.congestion import Congestion
from tests.fleet.fleet import new_fleet
from tests.fleet.overload import App, bounded_fan_outs
from tests.simulation.faults.planting import returns
from tests.support.marks import heavy
from tests.support.planted_faults import caught


@pytest.fixture
def fleet():
    with new_fleet(1, "aws") as fleet, bounded_fan_outs():
        yield fleet


def slow_down(app, seconds):
    """Let the workers see how fast the store can be, and then add `seconds` to each request."""
    app.traffic(3, 10)
    app.fleet.cloud.delay = lambda _: seconds


def record_hook_delays(fleet):
    """Return a list that gets the delay of each `on_expired` call."""
    delays = []

    def note_delay(task):
        delays.append((fleet.engine.now() - task.expires_at).total_seconds())

    for worker in fleet.workers:
        worker.on_expired(note_delay)
    return delays


def start_import(fleet, threads):
    """Return an app with one worker, which is busy with a large batch."""
    app = App(fleet, threads=threads)
    fleet.submit_batch([{"takes": fleet.vary(threads / 2)} for _ in range(200)])
    app.traffic(2, 10, ttl_seconds=10)
    return app


def test_idle_worker_takes_over_a_busy_peers_tasks(fleet):
    app = App(fleet, threads=2)
    fleet.submit_batch([{"takes": 600}] * 2)
    fleet.run(5)
    fleet.start(threads=16)
    slow_down(app, 0.3)

    ids = app.traffic(5, 40, ttl_seconds=15)
    fleet.run(15)

    assert fleet.waits.keys() >= set(ids)


@pytest.mark.parametrize(
    ("workers", "rate", "sweep_interval"),
    [(1, 1, 60), (1, 1, None), heavy(1, 10, 60), heavy(2, 10, 60), heavy(4, 10, 60)],
)
def test_steady_expiries_call_their_hooks_within_seconds(fleet, workers, rate, sweep_interval):
    app = App(fleet, workers, sweep_interval=sweep_interval)
    delays = record_hook_delays(fleet)
    slow_down(app, 0.3)

    for _ in range(40 * rate):
        fleet.submit(0, "unserved", ttl_seconds=5)
        app.traffic(2, 1 / rate)
    app.traffic(2, 15)

    assert len(delays) == 40 * rate
    assert max(delays) < 8


@pytest.mark.parametrize(("seconds", "within"), [(0.3, 270), heavy(1, 330)])
def test_expiry_catches_up_within_minutes_of_a_lasting_slowdown(fleet, seconds, within):
    app = App(fleet, sweep_interval=3600)  # a sweep would expire the tasks anyway
    delays = record_hook_delays(fleet)
    slow_down(app, seconds)

    for _ in range(300):
        fleet.submit(0, "unserved", ttl_seconds=20)
    app.traffic(1, within)

    assert len(delays) == 300


@pytest.mark.parametrize("threads", [8, heavy(2), heavy(32)])
@pytest.mark.parametrize("stall", ["slow response", "suspended worker"])
def test_stall_during_a_read_costs_no_later_task_its_deadline(fleet, stall, threads):
    app = start_import(fleet, threads)
    stalled_reads = []

    def stall_first_read(request):
        if stalled_reads or request.operation != "get" or not request.key.startswith("ready/"):
            return 0
        stalled_reads.append(request)
        if stall == "suspended worker":
            request.process.pause(30)
        else:
            ends_at = fleet.engine.time + 30
            fleet.cloud.delay = lambda _: max(ends_at - fleet.engine.time, 0)
        return 30

    fleet.cloud.delay = stall_first_read
    fleet.submit({"takes": 0}, ttl_seconds=10)
    fleet.run(35)
    ids = app.traffic(2, 20, ttl_seconds=7)
    fleet.run(10)

    assert stalled_reads
    assert fleet.waits.keys() >= set(ids)


def test_urgent_tasks_pass_an_import_again_after_a_slow_spell(fleet):
    app = start_import(fleet, threads=8)
    fleet.cloud.delay = lambda _: 3
    app.traffic(2, 40, ttl_seconds=10)

    fleet.cloud.delay = lambda _: 0
    app.traffic(2, 10, ttl_seconds=10)
    ids = app.traffic(2, 20, ttl_seconds=10)
    fleet.run(10)

    assert fleet.waits.keys() >= set(ids)


PLANTED_FAULTS = [
    caught(
        "a trickle of expiries is limited",
        Congestion.expiry_window,
        returns(1),
        test_steady_expiries_call_their_hooks_within_seconds,
    ),
    caught(
        "a slowdown never becomes the baseline",
        (congestion, "BASELINE_SECONDS"),
        math.inf,
        test_expiry_catches_up_within_minutes_of_a_lasting_slowdown,
    ),
    caught(
        "a stall inflates the claim margin",
        (claim_margin, "MAX_MARGIN_FACTOR"),
        math.inf,
        test_stall_during_a_read_costs_no_later_task_its_deadline,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
