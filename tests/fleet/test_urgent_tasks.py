"""Urgent tasks start in time beside a backlog, and the backlog keeps a quarter of the threads."""

import heapq
import math
from collections import Counter
from itertools import groupby, product
from random import Random
from statistics import median
from typing import NamedTuple

import pytest

from buquet import Limit, StoreUnavailable
from buquet.worker.scheduler.backlog import ready_queue
from buquet.worker.scheduler.backlog.ready_queue import ReadyQueue
from buquet.worker.scheduler.choosing.old_task_quota import OldTaskQuota
from buquet.worker.scheduler.choosing.selector import Selector
from buquet.worker.scheduler.estimates import Estimates
from buquet.worker.scheduler.finding.rings import Rings
from tests.fleet.fleet import CLAIM, POLL_MAX, PRICES, new_fleet
from tests.simulation.faults.planting import returns, with_altered
from tests.support.planted_faults import (
    caught,
)

HEAVY = pytest.mark.heavy
THREADS = 8
TYPES = ["work", "code"]

# --- deadlines, beside an ideal queue


class Job(NamedTuple):
    at: float
    takes: float
    ttl: float


def arrivals(chance, rate, seconds, takes, ttls):
    """Draw jobs at random moments. Durations vary by half, and `ttls` is a range."""
    jobs, at = [], 0.0
    while (at := at + chance.expovariate(rate)) < seconds:
        jobs.append(Job(at, takes * chance.uniform(0.5, 1.5), chance.uniform(*ttls)))
    return jobs


def met_ideally(urgent, backlog=()):
    """Count the urgent jobs that start in time if a free thread takes the earliest deadline."""
    coming = list(enumerate([*backlog, *urgent]))[::-1]
    free_at, waiting, met, now = [0.0] * THREADS, [], 0, 0.0
    while coming or waiting:
        now = max(now, free_at[0], 0 if waiting else coming[-1][1].at)
        while coming and coming[-1][1].at <= now:
            number, job = coming.pop()
            heapq.heappush(waiting, (job.at + job.ttl, number, job))
        deadline, number, job = heapq.heappop(waiting)
        if now < deadline:
            heapq.heapreplace(free_at, now + job.takes)
            met += number >= len(backlog)
    return met


def met_by(fleet, workers, urgent, backlog=(), batch=1):
    """Count the urgent jobs that a fleet starts in time."""
    # The nth task of the backlog to start takes as long as in the ideal queue, whichever it is.
    # Otherwise the luck of when threads come free would outweigh the order.
    durations = (job.takes for job in sorted(backlog, key=lambda job: job.ttl))
    fleet.handler = lambda takes, context: fleet.handle(takes or next(durations), context)
    for job in backlog[::batch]:
        fleet.submit_batch([None] * batch, ttl_seconds=job.ttl if job.ttl < math.inf else None)
    fleet.start(workers, threads=THREADS // workers, types=TYPES)
    begun, ids = fleet.engine.time, set()
    for job in urgent:
        fleet.run(max(begun + job.at - fleet.engine.time, 0))
        ids.add(fleet.submit(job.takes, "code", ttl_seconds=job.ttl))
    end = begun + max(job.at + job.ttl for job in urgent)
    while fleet.engine.time < end and ids - fleet.waits.keys():
        fleet.run(1)
    return len(ids & fleet.waits.keys())


def test_reference_queue_is_non_preemptive_earliest_deadline_first():
    backlog = [Job(0, 10, math.inf)] + [Job(0, 100, math.inf)] * 20

    assert met_ideally([Job(1, 5, 15), Job(2, 5, 9), Job(3, 1, 7), Job(4, 1, 16)], backlog) == 2


def backlogs():
    """Yield all cases. CI takes one kind of deadline for each backlog but the slowest."""
    deadlines = ["none", "equal", "mixed"]
    cases = product((1, 4), (1, 20, 60, 300), (1, 20))
    for number, (workers, takes, batch) in enumerate(cases):
        for own in deadlines:
            mark = () if own == deadlines[number % 3] and takes < 300 else HEAVY
            is_quick = (workers, takes, batch, own) == (1, 20, 1, "none")
            yield pytest.param(workers, takes, batch, own, marks=() if is_quick else mark)


@pytest.mark.parametrize(("workers", "takes", "batch", "own"), list(backlogs()))
def test_deadlines_are_met_near_optimally_during_a_backlog(fleet, workers, takes, batch, own):
    chance, seconds, ttl = Random(1), max(5 * takes, 30), min(max(takes, 10), 60)
    backlog = []
    for _ in range(2 * seconds * THREADS // takes):
        duration = takes * chance.uniform(0.5, 1.5)
        ttls = {"none": math.inf, "equal": 3 * seconds, "mixed": seconds * chance.uniform(2, 4)}
        backlog.append(Job(0, duration, ttls[own]))
    codes = arrivals(chance, min(200 / seconds, 3), seconds, 0.1, (ttl, ttl))

    assert met_by(fleet, workers, codes, backlog, batch) >= 0.95 * met_ideally(codes, backlog)


@pytest.mark.parametrize("workers", [1, 4])
def test_deadlines_are_met_near_optimally_under_overload(fleet, workers):
    jobs = arrivals(Random(1), 1.5 * THREADS / 4, 240, 4, (15, 120))

    assert met_by(fleet, workers, jobs) >= 0.95 * met_ideally(jobs)


def test_new_deadline_is_urgent_before_any_task_has_finished(fleet):
    for number in range(10):
        fleet.submit(103 + 100 * number)
    fleet.start(threads=2, types=TYPES)
    fleet.run(101.5)

    code = fleet.submit(0, "code", ttl_seconds=60)
    fleet.run(2.5)

    assert code in fleet.waits


def test_later_deadline_does_not_overtake_earlier_one(fleet):
    ids = [fleet.submit(0.5, ttl_seconds=60) for _ in range(10)]
    fleet.start(threads=1)
    fleet.run(1)

    ids += [fleet.submit(0.5, ttl_seconds=60) for _ in range(40)]
    fleet.finish()

    assert list(fleet.waits) == ids


def test_old_batch_takes_only_a_quarter_of_the_threads(fleet):
    videos = fleet.submit_batch([60] * 20)
    codes = [fleet.submit(1, "code", ttl_seconds=9) for _ in range(36)]

    fleet.start(types=TYPES)
    fleet.run(9)

    assert fleet.waits.keys() >= {*codes, *videos[:2]}


def test_backlog_running_by_deadline_reserves_no_thread_for_oldest(fleet):
    ids = [fleet.submit(fleet.vary(2), ttl_seconds=40 - number) for number in range(20)]
    fleet.submit_batch([0] * 100, ttl_seconds=41)  # its long wait puts all of them at risk
    fleet.run(15)

    fleet.start(threads=4)
    fleet.finish()

    assert list(fleet.waits).index(ids[0]) > 15


# --- old tasks


@pytest.mark.parametrize(
    ("threads", "old", "urgent", "batch"),
    [
        (2, 1, 8, 1),
        pytest.param(8, 2, 8, 1, marks=HEAVY),
        (8, 10, 1, 1),
        (8, 1, 1, 50),
        (5, 2, 8, 1),
    ],
)
def test_old_tasks_keep_a_quarter_of_the_threads(fleet, threads, old, urgent, batch):
    seconds, used = 50 * urgent + 4 * old, Counter()

    def handle(takes, context):
        since = max(fleet.engine.time, seconds / 4)  # until then, the stream builds up
        until = min(fleet.engine.time + takes, seconds)
        used[context.task.task_type] += max(until - since, 0)
        fleet.handle(takes, context)

    fleet.handler = handle
    for _ in range(seconds * threads // old // 2):
        fleet.submit(fleet.vary(old))
    fleet.start(threads=threads, types=TYPES)
    pause = batch * urgent / threads / 1.5
    while fleet.engine.time < seconds:
        fleet.submit_batch([fleet.vary(urgent) for _ in range(batch)], "code", ttl_seconds=12)
        fleet.run(pause)

    whole_threads = math.ceil(threads / 4) / threads
    assert 0.25 - 0.02 <= used["work"] / used.total() <= whole_threads + 0.03


@pytest.mark.parametrize(
    ("name", "limit"), [("concurrency", 1), ("limit", Limit("a", concurrency=1))]
)
def test_old_tasks_get_every_fourth_start_under_concurrency_limit(fleet, name, limit):
    fleet.start(threads=4, types=["code"], limits={name: limit})
    fleet.workers[0].task("work")(fleet.handle)
    fleet.submit(200)
    fleet.submit(3, "code")
    fleet.run(1)

    old = [fleet.submit(0.1, "code") for _ in range(4)]
    for _ in range(12):
        fleet.submit(0.1, "code", ttl_seconds=9)
    fleet.run(9)

    started = list(fleet.waits)[2:]
    assert [len([*same]) for _, same in groupby(started, old.__contains__)] == [3, 1] * 4


def test_short_tasks_start_while_long_ones_hold_the_reserved_threads(fleet):
    fleet.submit_batch([3600] * 3)
    fleet.start(threads=4, types=[*TYPES, "mail"])
    fleet.run(1)
    fleet.traffic(3, 5, takes=1, task_type="code", ttl_seconds=8)

    mails = [fleet.submit(0.05, "mail") for _ in range(3)]
    fleet.traffic(3, 25, takes=1, task_type="code", ttl_seconds=8)

    assert fleet.waits.keys() >= set(mails)


@pytest.mark.parametrize("beside", [{"ttl_seconds": 9}, {"priority": 1}], ids=["urgent", "higher"])
def test_long_urgent_task_does_not_block_the_next_urgent_task(fleet, beside):
    for _ in range(150):
        fleet.submit(1)
    fleet.submit(60, "code", ttl_seconds=9)
    fleet.start(threads=2, types=TYPES)
    fleet.run(59)
    fleet.submit(60, "code", **beside)
    fleet.run(4)

    code = fleet.submit(0, "code", ttl_seconds=5)
    fleet.run(5)

    assert code in fleet.waits


# --- a busy worker listens


def beside_a_backlog(workers, backlog, rate, **settings):
    """Return the waits of a higher priority, the workers' requests, and their price for a task."""
    with new_fleet() as fleet:
        for _ in range(backlog):
            fleet.submit(fleet.vary(1))
        fleet.start(workers, **settings)
        fleet.run(POLL_MAX)
        calls, ended = Counter(), fleet.ended

        def count(store, operation, *_, **__):
            calls[operation] += store is not fleet.queue.store

        fleet.on_request = count
        ids = fleet.traffic(rate, 20, takes=0.1, priority=9)
        price = sum(PRICES[name] * calls[name] for name in PRICES) / (fleet.ended - ended)
        fleet.run(POLL_MAX + 1)
        return [fleet.waits[each] for each in ids], calls, price


@pytest.mark.parametrize(
    ("workers", "backlog", "rate"),
    [(1, 900, 3), (1, 2500, 1), pytest.param(4, 2500, 1, marks=HEAVY)],
)
def test_a_higher_priority_starts_within_a_second_at_little_cost(workers, backlog, rate):
    waits, _, price = beside_a_backlog(workers, backlog, rate)
    assert median(waits) <= 1

    _, _, price_of_polls = beside_a_backlog(workers, backlog, rate, doorbell=False)
    assert price <= 1.15 * price_of_polls


def test_watching_for_urgent_tasks_costs_only_doorbell_reads():
    _, calls, _ = beside_a_backlog(1, 100, 0, threads=2)
    _, of_polls, _ = beside_a_backlog(1, 100, 0, threads=2, doorbell=False)

    assert calls["list"] == of_polls["list"]
    assert calls["get"] - of_polls["get"] <= 2 * (20 + POLL_MAX + 1) + 1


def test_check_for_urgent_tasks_lists_few_delayed_tasks(fleet):
    for _ in range(300):
        fleet.submit(0, delay=86400)
    fleet.submit(60)
    fleet.start(threads=1, sweep_interval=None)
    fleet.run(2)
    fleet.calls.clear()

    fleet.traffic(3, 10)

    assert fleet.calls["list"] > 10
    assert fleet.calls["keys"] < 200 * fleet.calls["list"]


def test_a_short_ttl_expires_on_time_while_every_thread_is_busy(fleet):
    fleet.submit(60)
    fleet.start(threads=1)

    for _ in range(3):
        fleet.run(1.5)
        task = fleet.submit(0, ttl_seconds=1)
        fleet.run(2 + CLAIM)
        assert fleet.queue.get(task).status == "expired"


def test_failed_check_for_urgent_tasks_waits_for_next_poll(fleet):
    for _ in range(40):
        fleet.submit(1)
    fleet.start(threads=1, sweep_interval=None)
    fleet.run(11)
    refusals = []

    def refuse(store, operation, key, *_, **__):
        if (operation, key) == ("list", "ready/") and fleet.engine.time < 14:
            refusals.append(key)
            raise StoreUnavailable("The store is down.")

    fleet.on_request = refuse
    ids = fleet.traffic(5, 2, takes=0, priority=1)
    fleet.run(POLL_MAX + 1)

    assert len(refusals) == 1
    assert fleet.waits.keys() >= set(ids)


def test_batches_of_short_tasks_stay_cheap_beside_a_higher_priority():
    def count_writes(priority):
        with new_fleet() as fleet:
            for _ in range(60):
                fleet.submit_batch([fleet.vary(0.005) for _ in range(100)])
            fleet.start()
            fleet.traffic(2, 5, takes=0.005, priority=priority)
            fleet.finish()
            return fleet.calls["put"]

    assert count_writes(priority=5) <= 1.1 * count_writes(priority=0)


@pytest.mark.parametrize(
    ("test", "arguments"),
    [
        (test_deadlines_are_met_near_optimally_during_a_backlog, (1, 20, 1, "none")),
        (test_deadlines_are_met_near_optimally_during_a_backlog, (1, 1, 20, "mixed")),
        (test_deadlines_are_met_near_optimally_during_a_backlog, (4, 20, 1, "equal")),
        (test_new_deadline_is_urgent_before_any_task_has_finished, ()),
        (test_later_deadline_does_not_overtake_earlier_one, ()),
        (test_old_batch_takes_only_a_quarter_of_the_threads, ()),
        (test_backlog_running_by_deadline_reserves_no_thread_for_oldest, ()),
    ],
)
def test_deadlines_hold_with_fair(fair_fleet, test, arguments):
    test(fair_fleet, *arguments)


PLANTED_FAULTS = [
    caught(
        "only starts are shared",
        OldTaskQuota.shares_threads,
        returns(False),
        test_deadlines_are_met_near_optimally_during_a_backlog,
        takes=60,
    ),
    caught(
        "threads are shared under one limit",
        OldTaskQuota.shares_threads,
        returns(True),
        test_old_tasks_get_every_fourth_start_under_concurrency_limit,
    ),
    caught(
        "old tasks are owed no time",
        OldTaskQuota.count_time,
        returns(None),
        test_old_tasks_keep_a_quarter_of_the_threads,
    ),
    caught(
        "long old tasks use up the quarter of short ones",
        Estimates.far_outlasts,
        returns(False),
        test_short_tasks_start_while_long_ones_hold_the_reserved_threads,
    ),
    caught(
        "brief old tasks never catch up",
        OldTaskQuota._thread_quota,
        with_altered("_owes_time", False),
        test_old_tasks_keep_a_quarter_of_the_threads,
        batch=50,
    ),
    caught(
        "a backlog that runs by deadline counts as urgent",
        ready_queue._is_same_backlog,
        returns(False),
        test_backlog_running_by_deadline_reserves_no_thread_for_oldest,
    ),
    caught(
        "an old batch takes every free thread",
        Selector._leave_threads_to_urgent,
        lambda _original, scheduler, chosen, *_: chosen,
        test_old_batch_takes_only_a_quarter_of_the_threads,
    ),
    caught(
        "a new deadline is assessed only by a poll",
        ReadyQueue.assess_arrival,
        returns(None),
        test_new_deadline_is_urgent_before_any_task_has_finished,
    ),
    caught(
        "running tasks tell nothing of durations",
        Estimates.measure_running_tasks,
        returns(None),
        test_new_deadline_is_urgent_before_any_task_has_finished,
    ),
    caught(
        "a new deadline passes earlier ones",
        ReadyQueue._note_if_safe,
        returns(None),
        test_later_deadline_does_not_overtake_earlier_one,
    ),
    caught(
        "a busy worker does not peek under a cover",
        Rings.covered_until,
        returns(0.0),
        test_a_higher_priority_starts_within_a_second_at_little_cost,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
