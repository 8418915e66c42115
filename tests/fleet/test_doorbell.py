"""How soon a quiet fleet starts a task, with rings and without, and what that costs."""

import math
from datetime import timedelta

import pytest

from buquet import Queue, RetryPolicy
from buquet.core import doorbell
from buquet.ledger import doorbell as ledger_doorbell
from buquet.worker.scheduler.finding import rings
from buquet.worker.scheduler.finding.rings import Rings
from tests.fleet.fleet import CLAIM, POLL_MAX, PRICES, measure
from tests.simulation.faults.planting import returns
from tests.support.marks import heavy
from tests.support.planted_faults import caught

DAY = 86400


@pytest.fixture
def quiet(fleet):
    """Start workers that have had a task, and then nothing."""

    def start(workers=1, **settings):
        fleet.start(workers, **settings)
        fleet.run(17)
        fleet.submit(0)
        fleet.run(20)
        return fleet

    return start


@pytest.mark.parametrize(
    ("workers", "poll_max", "most"),
    [
        (1, 5, 6.1),
        (1, 60, 2),
        (4, 5, 9),
        (16, 5, 25),
    ],
)
def test_monthly_cost_of_idle_fleet(workers, poll_max, most):
    assert measure(workers, poll_max=poll_max, seconds=600)["month"] <= most


@pytest.mark.parametrize(
    ("workers", "a_day", "hours", "most"),
    [heavy(1, 1000, 4, 7.2), heavy(4, 1000, 2, 11), (1, 10_000, 1, 16)],
)
def test_a_quiet_queue_is_prompt_and_cheap(workers, a_day, hours, most):
    found = measure(workers, rate=a_day / DAY, seconds=hours * 3600, producers=1)

    assert found["p50"] <= 0.4
    assert found["p99"] <= 0.8
    records = 30 * a_day * found["record"] * PRICES["put"]  # test_journal.py bounds these
    assert found["month"] - records <= most


@pytest.mark.parametrize(
    ("workers", "rate", "seconds"), [(1, 5, 90), heavy(4, 5, 90), heavy(16, 5, 90)]
)
def test_rings_cost_a_busy_queue_next_to_nothing(workers, rate, seconds):
    case = {"rate": rate, "seconds": seconds, "producers": 16, "lead": 45, "warm": 20}

    without = measure(workers, doorbell=False, listens=False, **case)

    assert measure(workers, **case)["million"] <= 1.05 * without["million"]


@pytest.mark.parametrize(
    ("workers", "rate", "seconds", "producer"),
    [
        (1, 5, 60, {"doorbell": False}),
        heavy(1, 1, 400, {"doorbell": False}),
        heavy(4, 1, 400, {"doorbell": False}),
        (4, 5, 60, {"denied": ["get", "put"], "producers": 16}),
        heavy(1, 5, 60, {"denied": ["get"]}),
        (4, 5, 60, {"denied": ["get"]}),
    ],
    ids=str,
)
def test_producers_without_full_doorbell_use_add_little_cost_or_latency(
    workers, rate, seconds, producer
):
    # A worker joins the turns once one of its watches has won a task, which may take minutes.
    case = {"rate": rate, "seconds": seconds, "lead": 300 if rate == 1 else 40, "producers": 1}

    without = measure(workers, doorbell=False, listens=False, **case)
    found = measure(workers, **case | producer)

    assert found["million"] <= 1.2 * without["million"]
    assert found["list"] <= 1.2 * without["list"]
    assert found["p50"] <= 1.2 * without["p50"]


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("apart", [0.1, 0.9])
def test_each_task_of_a_short_run_starts_soon(quiet, workers, apart):
    fleet, ids = quiet(workers, types=["work", "other"]), []

    for task_type in ("work", "work", "other"):
        ids.append(fleet.submit(0, task_type))
        fleet.run(apart)
    fleet.run(3)

    assert max(fleet.waits.get(each, 99) for each in ids) <= 1.6


def test_task_submitted_in_ring_window_starts_when_it_ends(quiet):
    fleet = quiet()
    fleet.submit(0, "other")
    fleet.submit(0, "other")
    fleet.run(0.7)

    task = fleet.submit(0)
    fleet.run(1.2)

    assert task in fleet.waits


def test_most_rings_on_a_quiet_queue_take_one_request(fleet):
    fleet.add_producers()

    tasks = len(fleet.traffic(1000 / DAY, 7200))

    assert fleet.calls["doorbell put"] + fleet.calls["doorbell get"] <= 1.4 * tasks


def test_the_busy_traffic_of_other_types_costs_an_idle_worker_few_polls(quiet):
    fleet = quiet(types=["mail"], sweep_interval=None)
    fleet.start(sweep_interval=None)
    fleet.traffic(5, 10)
    polls = []
    idle = fleet.workers[0].queue.store
    fleet.on_request = lambda store, operation, *_, **__: polls.append((store, operation))

    fleet.traffic(5, 30)

    assert polls.count((idle, "list")) <= 30 / POLL_MAX + 1


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize(("poll_max", "delay"), [(5, 2), (5, 12), (5, 100), (60, 200)])
def test_delayed_tasks_and_retries_start_on_time(quiet, workers, poll_max, delay):
    def fail_once(seconds, context):
        if context.task.attempt == 1:
            raise ValueError("again")
        handle(seconds, context)

    fleet = quiet(workers, poll_max=poll_max)
    handle = fleet.handler
    policy = RetryPolicy(initial_seconds=delay, max_seconds=delay, jitter=0)
    for worker in fleet.workers:
        worker.task("flaky")(fail_once)
    fleet.run(poll_max + 20)  # until their peers know of the type

    ids = [fleet.submit(0, delay=timedelta(seconds=delay + poll_max / 5))]
    fleet.run(delay + poll_max)
    ids.append(fleet.submit(0, "flaky", retry_policy=policy))
    fleet.run(delay + poll_max)

    assert max(fleet.waits.get(each, 99) for each in ids) <= 0.2


def test_delayed_tasks_of_a_producer_that_does_not_ring_start_on_time(quiet):
    fleet = quiet(4)
    fleet.add_producers(doorbell=False)

    ids = fleet.traffic(0.02, 900, takes=0, delay=timedelta(seconds=2 * POLL_MAX))
    fleet.finish()

    assert max(fleet.waits[each] for each in ids) <= 0.2


def test_the_worker_on_watch_rings_for_a_delayed_task_that_it_leaves_to_a_peer(quiet):
    fleet = quiet(4)
    fleet.queue = Queue(fleet.queue.store, chance=fleet.chance, doorbell=False)
    ids = []

    # Each is due before all workers have had their watch, and most are not in the finder's share.
    for _ in range(8):
        ids.append(fleet.submit(0, delay=timedelta(seconds=1.5 * POLL_MAX)))
        fleet.run(41)

    assert max(fleet.waits[each] for each in ids) <= 0.2


def test_the_runs_of_a_schedule_start_on_time(quiet):
    fleet = quiet()
    before = len(fleet.waits)

    fleet.queue.schedules.save("often", "work", 0, every=timedelta(seconds=47))
    fleet.run(300)

    waits = list(fleet.waits.values())[before:]
    assert len(waits) >= 6
    assert max(waits[1:]) <= 0.2


@pytest.mark.parametrize(("poll_min", "poll_max"), [(0.05, 5), (None, 60)])
def test_a_worker_that_has_just_had_work_is_quicker_than_an_idle_one(quiet, poll_min, poll_max):
    fleet = quiet(poll_min=poll_min, poll_max=poll_max)
    fleet.submit(0)
    fleet.finish()
    pause = 0.1 if poll_min else 1.2
    fleet.run(pause)

    task = fleet.submit(0)
    fleet.run(pause + CLAIM)

    assert task in fleet.waits


PLANTED_FAULTS = [
    caught(
        "an idle worker does not rely on the doorbell",
        Rings.covered_until,
        returns(math.inf),
        test_monthly_cost_of_idle_fleet,
        workers=4,
    ),
    caught(
        "no poll after a cover's end",
        Rings.covered_until,
        returns(0.0),
        test_task_submitted_in_ring_window_starts_when_it_ends,
    ),
    caught(
        "no ring covers later entries",
        (doorbell, "MAX_COVER_SECONDS"),
        0,
        test_rings_cost_a_busy_queue_next_to_nothing,
    ),
    caught(
        "each ring on a busy queue makes all workers poll",
        (rings, "RINGING_UNTIL_BUSY_SECONDS"),
        math.inf,
        test_producers_without_full_doorbell_use_add_little_cost_or_latency,
        workers=4,
        producer={"denied": ["get"]},
    ),
    caught(
        "a denied ring is repeated",
        (ledger_doorbell, "PAUSE_AFTER_REFUSAL_SECONDS"),
        0,
        test_producers_without_full_doorbell_use_add_little_cost_or_latency,
        producer={"denied": ["get", "put"], "producers": 16},
    ),
    caught(
        "a delayed task is left to a peer that has not heard of it",
        Rings.is_silent_since,
        returns(False),
        test_the_worker_on_watch_rings_for_a_delayed_task_that_it_leaves_to_a_peer,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
