"""Priority, then deadline at risk, then age: across a backlog that does not fit into memory."""

from datetime import timedelta
from itertools import groupby

import pytest

from buquet.worker.scheduler.backlog import ready_queue, table
from buquet.worker.scheduler.backlog.ready_queue import ReadyQueue
from buquet.worker.scheduler.backlog.refills import Refills
from buquet.worker.scheduler.choosing import old_task_quota
from buquet.worker.scheduler.choosing.order import Order
from tests.fleet.fleet import CLAIM, POLL_MAX
from tests.simulation.faults.planting import returns, with_altered
from tests.support.marks import heavy
from tests.support.planted_faults import caught


@pytest.mark.heavy
def test_half_an_hour_of_backlog_runs_before_its_deadlines(fleet):
    for _ in range(3000):
        fleet.submit(0.5, ttl=timedelta(minutes=35))
        fleet.run(0.6)

    fleet.start(threads=1)
    fleet.finish()

    assert len(fleet.waits) == 3000


@pytest.mark.parametrize("apart", [0, 0.3])
@pytest.mark.usefixtures("small_table")
def test_a_backlog_runs_oldest_first(fleet, apart):
    ids = []
    for _ in range(250):
        ids.append(fleet.submit(0.01))
        fleet.run(apart)

    fleet.start(threads=1)
    fleet.finish()

    assert list(fleet.waits) == ids


@pytest.mark.parametrize(
    ("workers", "backlog"),
    [
        (1, 600),
        heavy(4, 1500),
        pytest.param(2, 50_000, marks=pytest.mark.heavy),
    ],
)
@pytest.mark.usefixtures("small_table")
def test_urgent_task_takes_the_next_free_thread(fleet, workers, backlog):
    for _ in range(backlog):
        fleet.submit(0.5)
    fleet.start(workers, threads=2, sweep_interval=None)
    fleet.run(3)
    relaxed = fleet.submit(0, ttl=timedelta(days=1))

    for options in 2 * [{"priority": 100, "ttl_seconds": 30}, {"priority": 1}, {"ttl_seconds": 90}]:
        urgent = fleet.submit(0.5, **options)
        fleet.run(POLL_MAX + 0.5 + CLAIM)
        assert urgent in fleet.waits, options

    assert relaxed not in fleet.waits
    for worker in fleet.workers:
        assert len(worker._run.dispatcher._scheduler._table.rows) < 3 * table.MAX_CANDIDATES


def test_a_backlog_of_many_priorities_and_times_to_live_takes_few_listings(fleet, monkeypatch):
    monkeypatch.setattr(table, "MAX_CANDIDATES", 300)
    for _ in range(420):
        ttl = fleet.chance.uniform(3600, 86400)
        fleet.submit(0, priority=fleet.chance.randrange(30), ttl_seconds=ttl)

    fleet.start()
    fleet.finish()

    assert fleet.calls["list"] <= 30


def test_busy_worker_keeps_polling_for_urgent_tasks(fleet):
    for _ in range(20):
        fleet.submit(30)
    fleet.start(threads=1)
    fleet.run(30 - POLL_MAX)

    urgent = fleet.submit(30, priority=1)
    fleet.run(10)

    assert list(fleet.waits)[1] == urgent


def test_a_higher_priority_interrupts_a_batch(fleet):
    fleet.submit_batch([1] * 100)
    fleet.start(threads=2)
    fleet.run(3)

    urgent = fleet.submit(0, priority=1)
    fleet.finish()

    assert fleet.waits[urgent] < POLL_MAX + 1


def test_near_deadline_tasks_get_three_of_four_starts_in_deadline_order(fleet):
    old = [fleet.submit(1) for _ in range(100)]
    risky = [fleet.submit(1, ttl_seconds=100 - 2 * number) for number in range(12)]

    fleet.start(threads=1)
    fleet.run(25)

    started = list(fleet.waits)[:16]
    assert [each for each in started if each in risky] == risky[::-1]
    assert [len([*same]) for _, same in groupby(started, old.__contains__)] == [3, 1] * 4


def test_task_with_deadline_overtakes_rate_limited_backlog(fleet):
    for _ in range(100):
        fleet.submit(0)
    task = fleet.submit(0, ttl_seconds=80)

    fleet.start(limits={"rate": "1/s"})
    fleet.run(POLL_MAX)

    assert task in fleet.waits


@pytest.mark.parametrize("phase", [0, 2, 4])
@pytest.mark.parametrize("in_a_batch", [True, False])
def test_nothing_expires_behind_a_long_task_beside_an_idle_worker(fleet, phase, in_a_batch):
    fleet.start(2, threads=1)
    fleet.traffic(5, 10 + phase / 5, takes=0.001)  # so both take the type for a short one

    durations = [6] + [0.001] * 30
    if in_a_batch:
        fleet.submit_batch(durations, ttl_seconds=4)
    else:
        for each in durations:
            fleet.submit(each, ttl_seconds=4)
    fleet.run(10)

    assert fleet.ended == fleet.submitted


def test_the_share_of_a_stuck_worker_is_not_left_behind(fleet):
    fleet.start(threads=1)
    fleet.submit(3600)
    fleet.run(1)
    ids = [fleet.submit(1) for _ in range(200)]

    fleet.start(threads=1)
    fleet.run(80)

    assert set(ids[:30]) <= fleet.waits.keys()


def test_a_rare_type_in_the_share_of_a_stuck_worker_is_not_left_behind(fleet):
    fleet.start(threads=1, types=["work", "rare"])
    fleet.submit(3600)
    fleet.run(1)
    fleet.start(threads=1, types=["work", "rare"])
    fleet.submit(10)
    fleet.run(6)
    position = fleet.workers[1]._run.dispatcher._scheduler._roster.fleet_position("rare")
    while position.owns(rare := fleet.submit(0, "rare")):
        pass
    for _ in range(200):
        fleet.submit(1)

    fleet.run(40)

    assert rare in fleet.waits


@pytest.mark.usefixtures("small_table")
def test_lower_priorities_wait_while_more_of_a_higher_one_is_listed(fleet):
    priorities = {fleet.submit(0, priority=number % 3): number % 3 for number in range(360)}
    fleet.on_request = lambda store, name, *_, **__: name == "list" and store.clock.sleep(2)

    fleet.start(threads=1)
    fleet.finish()

    assert [priorities[each] for each in fleet.waits] == sorted(priorities.values(), reverse=True)


@pytest.mark.parametrize("takes", [0.02, 0.25])
def test_a_batch_that_is_being_written_keeps_its_priority(fleet, takes):
    slow = {fleet.submit(60) for _ in range(8)}
    fleet.submit_batch([fleet.vary(takes) for _ in range(100)], priority=100)

    fleet.start()
    fleet.run(10)

    assert set(list(fleet.waits)[-8:]) == slow


@pytest.mark.parametrize(
    ("test", "arguments"),
    [
        (test_near_deadline_tasks_get_three_of_four_starts_in_deadline_order, ()),
        (test_task_with_deadline_overtakes_rate_limited_backlog, ()),
    ],
)
def test_deadlines_hold_with_fair(fair_fleet, test, arguments):
    test(fair_fleet, *arguments)


def _from_the_present(begin, refills, now):
    lanes, _, until = begin(refills, now)
    return lanes, (now, "z"), until


def _without_hidden_tasks(assess_deadline_risk, queue, backlog, *rest):
    known = [each._replace(tasks=min(each.tasks, each.entry.count)) for each in backlog]
    assess_deadline_risk(queue, known, *rest)


PLANTED_FAULTS = [
    caught(
        "priorities are ignored",
        (ready_queue, "HeapItem"),
        lambda place, priority, *rest: place(0, *rest),
        test_busy_worker_keeps_polling_for_urgent_tasks,
    ),
    caught(
        "tasks at risk take every start",
        (old_task_quota, "URGENT_PER_OLD"),
        300,
        test_near_deadline_tasks_get_three_of_four_starts_in_deadline_order,
    ),
    caught(
        "tasks beyond a cut put no deadline at risk",
        ReadyQueue.assess_deadline_risk,
        _without_hidden_tasks,
        test_urgent_task_takes_the_next_free_thread,
    ),
    caught(
        "batches that were left behind stay behind",
        ReadyQueue._ownership_tier,
        with_altered("_reached_due_times", [{}]),
        test_a_rare_type_in_the_share_of_a_stuck_worker_is_not_left_behind,
    ),
    caught(
        "a refill does not begin at the cut",
        Refills.begin,
        _from_the_present,
        test_a_backlog_runs_oldest_first,
        apart=0.3,
    ),
    caught(
        "lower priorities do not wait for a refill",
        Order._is_refill_worth_waiting_for,
        returns(False),
        test_lower_priorities_wait_while_more_of_a_higher_one_is_listed,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
