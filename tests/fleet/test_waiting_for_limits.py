"""What can't start takes no room and few requests, and starts or expires on time."""

import pytest

from buquet import Limit
from buquet.worker.scheduler.backlog import ready_queue, table
from buquet.worker.scheduler.backlog.table import Table
from buquet.worker.scheduler.choosing import order
from buquet.worker.scheduler.limits import grants
from buquet.worker.scheduler.limits.grants import Grants
from tests.fleet.fleet import CLAIM, POLL_MAX
from tests.fleet.limits import ONE_EACH, Limited, fill
from tests.simulation.faults.planting import altered, returns, with_altered
from tests.support.planted_faults import caught

KEYS = 40
RATE = Limit("mail", rate="12/h", per="key")
PLAIN = {"key": "plain", "takes": 0}


@pytest.fixture
def limited(fleet, monkeypatch):
    monkeypatch.setattr(table, "MAX_CANDIDATES", 30)
    monkeypatch.setattr(grants, "MAX_LIMIT_READS_PER_POLL", 10)
    return Limited(fleet)


def start(limited, count=1, **settings):
    limited.start(count, **settings)
    for worker in limited.fleet.workers:
        worker.task("plain")(limited.fleet.handler)


@pytest.mark.parametrize(
    ("workers", "has_labels"),
    [
        (1, True),
        (1, False),
        (3, True),
    ],
)
def test_rate_limited_tasks_block_nothing_cost_little_and_start_on_time(
    fleet, limited, workers, has_labels
):
    limited.limit = RATE
    if has_labels:
        limited.declare(RATE)
    for key in range(KEYS):
        limited.submit(2, 0, key)
    start(limited, workers, sweep_interval=None)
    fleet.run(40)

    others = [fleet.submit(PLAIN, "plain"), *limited.submit(1, 0, "new")]
    fleet.run(POLL_MAX + CLAIM)
    assert {*others} <= fleet.waits.keys()
    fleet.run(2 * POLL_MAX)
    fleet.calls.clear()
    fleet.run(100)
    assert fleet.calls["get"] - fleet.calls["doorbell get"] <= 6 * workers  # the pause state
    assert fleet.calls["list"] <= 23 * workers
    assert len(fleet.workers[0]._run.dispatcher._scheduler._table.rows) <= table.MAX_CANDIDATES // 5

    fleet.run(170)
    assert all(299 <= limited.span(key) <= 300 + POLL_MAX for key in range(KEYS))


@pytest.mark.parametrize("limit", [RATE, ONE_EACH], ids=["rate", "slots"])
def test_new_worker_runs_other_tasks_while_reading_exhausted_limits(fleet, limited, limit):
    limited.declare(limit)
    for key in range(300):
        limited.submit(1, 0, key)
    fill(limited, 300, 300)
    other = fleet.submit(PLAIN, "plain")
    start(limited, threads=1)

    fleet.run(POLL_MAX)

    assert list(fleet.waits) == [other]


def test_full_concurrency_limits_are_polled_at_a_bounded_rate(fleet, limited):
    limited.declare(ONE_EACH)
    for key in range(KEYS):
        limited.submit(1, 0, key)
    fill(limited, KEYS, 32)
    start(limited)
    fleet.run(10)
    fleet.calls.clear()

    fleet.run(20)

    assert not fleet.waits
    assert limited.limit_writes == KEYS  # those of the holder
    assert (
        fleet.calls["get"] - fleet.calls["doorbell get"] - fleet.calls["control get"]
        <= 1.2 * grants.MAX_LIMIT_READS_PER_POLL * 20 / POLL_MAX
    )
    fleet.finish(within=10 + KEYS / grants.MAX_LIMIT_READS_PER_POLL * POLL_MAX)


def test_limited_tasks_not_kept_in_memory_expire_on_time(fleet, limited):
    limited.declare(RATE)
    ids = [limited.submit(1, 0, key, ttl_seconds=30)[0] for key in range(KEYS)]
    fill(limited, KEYS, 0)
    start(limited, sweep_interval=None)

    fleet.run(31 + POLL_MAX + 1)

    assert {fleet.queue.get(each).expiry_reason for each in ids} == {"at its limit"}


def test_the_backlog_of_one_slow_key_is_not_listed_for_each_start(fleet, limited):
    limited.declare(Limit("api", rate="6/m", per="key"))
    ids = limited.submit(100, 0)
    fleet.run(2)  # a poll in the last second before a start costs a refill
    start(limited, sweep_interval=None)
    fleet.run(25)
    fleet.calls.clear()

    fleet.run(200)

    assert list(fleet.waits) == ids[:23]
    assert fleet.calls["list"] <= 200 / POLL_MAX + 10


@pytest.mark.parametrize(
    "terms",
    [
        {"concurrency": 1},
        {"concurrency": 3},
        {"rate": "5/s"},
        {"rate": "30/m"},
    ],
    ids=str,
)
def test_a_higher_priority_takes_the_next_slot_from_a_batch(fleet, limited, terms):
    limited.declare(Limit("db", **terms))
    limited.submit_batch(100, 0.3)
    start(limited)
    fleet.run(1)

    [urgent] = limited.submit(1, priority=100, ttl_seconds=7)
    fleet.run(POLL_MAX + 0.3 + CLAIM)

    assert urgent in fleet.waits


@pytest.mark.parametrize("limit", [RATE, ONE_EACH, Limit("db", concurrency=3)], ids=str)
def test_a_burst_does_not_wait_for_limited_tasks_that_others_run(fleet, limited, limit):
    limited.declare(limit)
    running = limited.submit(limit.concurrency or 1, 200)
    limited.start(1)
    fleet.run(2)
    assert sorted(fleet.waits) == sorted(running)

    limited.start(1, burst=True)
    burst = fleet.processes[-1].name
    fleet.run(POLL_MAX)

    assert burst not in {each.id for each in fleet.queue.workers()}


def _twice_as_often(wait_for_slot, grants, *rest):
    return wait_for_slot(altered(grants, "_poll_max", grants._poll_max / 2), *rest)


PLANTED_FAULTS = [
    caught(
        "reads of closed keys never yield",
        (order, "OTHER_KINDS_FIRST_SECONDS"),
        0,
        test_new_worker_runs_other_tasks_while_reading_exhausted_limits,
    ),
    caught(
        "full keys are read twice as often",
        Grants._wait_for_slot,
        _twice_as_often,
        test_full_concurrency_limits_are_polled_at_a_bounded_rate,
    ),
    caught(
        "the limit key of an entry is forgotten at a cut",
        Table._cut,
        lambda cut, table, *rest: cut(altered(table, "limits_of_cut_entries", {}), *rest),
        test_rate_limited_tasks_block_nothing_cost_little_and_start_on_time,
        has_labels=False,
    ),
    caught(
        "all batches of a slow key are needed at once",
        Table._trim_waiting,
        with_altered("_estimates.occupied_seconds", returns(ready_queue.OccupiedSeconds(0, 0))),
        test_the_backlog_of_one_slow_key_is_not_listed_for_each_start,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
