"""Limits that all workers share: what they allow, and what they cost."""

from datetime import timedelta

import pytest

from buquet import Limit
from buquet.handlers.handler import Handler
from tests.fleet.fleet import new_fleet
from tests.fleet.limits import ONE_EACH, Limited
from tests.simulation.faults.planting import returns
from tests.support.planted_faults import caught


@pytest.fixture
def limited(fleet):
    return Limited(fleet)


def test_each_key_runs_one_task_at_a_time_and_keys_run_side_by_side(fleet, limited):
    limited.declare(ONE_EACH)
    for _ in range(10):
        for key in range(6):
            limited.submit(1, 1, key)
    limited.start(2, threads=4)
    begun = fleet.engine.time

    fleet.finish()

    assert limited.most == dict.fromkeys(range(6), 1)
    assert fleet.engine.time - begun < 16


@pytest.mark.parametrize(
    ("concurrency", "count"),
    [(1, 40), (3, 60), (10, 120)],
)
def test_under_a_backlog_slots_are_handed_on_without_a_write(fleet, limited, concurrency, count):
    limited.declare(Limit("db", concurrency=concurrency))
    limited.submit(count, 1)
    limited.start(4)

    fleet.finish()

    assert limited.most["a"] == concurrency
    assert limited.limit_writes / count <= 0.2
    assert limited.span() < count / concurrency * 1.3


def test_a_limit_as_large_as_the_fleet_does_not_slow_it_down():
    def span(limit):
        with new_fleet() as fleet:
            limited = Limited(fleet)
            limited.declare(limit)
            limited.submit(128, 1)
            limited.start(2)
            fleet.finish()
            return limited.span()

    assert span(Limit("db", concurrency=16)) < 1.1 * span(None)


@pytest.mark.each_value_once
@pytest.mark.parametrize(
    ("workers", "takes", "batch"),
    [
        (1, 0.05, 0),
        *((8, *case) for case in [(0.05, 0), (1, 0), (0.25, 100)]),
    ],
)
def test_a_rate_is_used_and_never_exceeded(fleet, limited, workers, takes, batch):
    limited.declare(Limit("api", rate="20/s"))
    for _ in range(3):
        limited.submit_batch(100, takes) if batch else limited.submit(100, takes)
    limited.start(workers)

    fleet.finish()

    assert limited.most_within(1) <= 20 + 11
    assert limited.most_within(10) <= 200 + 11
    assert 300 / limited.span() >= 0.9 * 20
    assert limited.limit_writes / 300 <= (0.2 if takes < 1 else 0.4)  # 8 threads use 8 starts


def test_a_rate_and_a_concurrency_hold_together(fleet, limited):
    limited.declare(Limit("api", rate="4/s", concurrency=2))
    limited.submit(40, 0.01)
    limited.submit(10, 3)
    limited.start(3)

    fleet.finish(within=45)

    assert limited.most["a"] == 2
    assert limited.most_within(5) <= 20 + 3


def test_slow_rate_limit_is_fully_used(fleet, limited):
    limited.declare(Limit("api", rate="1/m"))
    limited.submit(6)
    limited.start(3)

    fleet.finish()

    assert limited.most_within(59) == 1
    assert limited.span() < 5 * 63


@pytest.mark.parametrize("limit", [Limit("api", rate="5/s"), Limit("api", rate="1/s"), ONE_EACH])
def test_limits_work_on_a_store_that_takes_a_second(fleet, limited, limit):
    fleet.latency = 1
    limited.declare(limit)
    count = max(10, round(8 / (limit.spacing or 1)))  # more than a burst, and a thread for each
    limited.submit(count) if count == 10 else limited.submit_batch(count)
    limited.start(2, threads=count)

    fleet.finish(within=120)

    if limit.concurrency:
        assert limited.most["a"] == limit.concurrency
    else:
        assert limited.most_within(1) <= (1 + 2) / limit.spacing + 1  # with its burst


@pytest.mark.parametrize(
    "terms",
    [
        {"concurrency": 1},
        {"rate": "9/s"},
        {"concurrency": 5, "rate": "30/m"},
    ],
)
def test_without_contention_a_task_costs_at_most_two_more_writes(fleet, limited, terms):
    limited.declare(Limit("sync", **terms))
    limited.start(4)
    for _ in range(10):
        fleet.run(12)
        limited.submit(1)
    fleet.finish()
    fleet.run(30)

    assert 10 <= limited.limit_writes <= 20


def test_a_slot_lasts_as_long_as_its_worker_and_no_longer(fleet, limited):
    limited.declare(ONE_EACH)
    limited.submit(1, 9999, max_retries=0)
    limited.start(1)
    fleet.run(5)
    limited.start(1)
    [waiting] = limited.submit(1)
    fleet.run(400)
    assert fleet.queue.get(waiting).attempt == 0

    fleet.processes[0].die()
    fleet.run(60 + 5)

    assert fleet.queue.get(waiting).attempt == 1


@pytest.mark.heavy
def test_ten_thousand_tasks_of_one_key_hold_up_no_other_and_are_not_read(fleet, limited):
    limited.declare(ONE_EACH)
    limited.submit(10_000, 9999)
    before = limited.submit(1, key="b")
    limited.start(2)
    fleet.run(10)
    after = limited.submit(1, key="c")
    fleet.run(5.2)

    assert {*before, *after} <= fleet.waits.keys()
    fleet.run(70)  # with a sweep
    assert len(limited.read) < 20


def test_a_delayed_task_holds_no_slot_and_a_waiting_one_expires_without_an_attempt(fleet, limited):
    limited.declare(ONE_EACH)
    limited.start(2)
    limited.submit(1, delay=timedelta(hours=1))
    [running] = limited.submit(1, 100)
    fleet.run(6)
    [late] = limited.submit(1, ttl_seconds=30)
    fleet.run(40)

    task = fleet.queue.get(late)
    assert list(fleet.waits) == [running]
    assert (task.status, task.attempt, task.expiry_reason) == ("expired", 0, "at its limit")


def test_tasks_from_a_producer_without_the_code_are_limited_too(fleet, limited):
    limited.limit = ONE_EACH
    fleet.submit_batch([{"key": n % 3, "takes": 1} for n in range(30)] + [{"takes": 1}] * 5)
    limited.submit(5, 1, key=0)
    limited.start(3)

    fleet.finish(within=30)

    assert limited.most == dict.fromkeys([0, 1, 2, None], 1)


def test_a_worker_of_another_type_gets_its_turn_beside_a_backlog(fleet, limited):
    limited.declare(ONE_EACH, types=("work", "other"))
    limited.submit(40, 1)
    limited.start(1)
    fleet.run(3)
    [other] = limited.submit(1, task_type="other")
    limited.start(1, types=("other",))

    fleet.finish(within=52)

    assert fleet.waits[other] < 30
    assert limited.most["a"] == 1


PLANTED_FAULTS = [
    caught(
        "a handler has no shared limit",
        Handler.limit,
        returns(None),
        test_limits_work_on_a_store_that_takes_a_second,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
