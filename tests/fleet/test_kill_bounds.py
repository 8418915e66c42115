"""At no moment could a kill repeat, delay or skip more than docs/guarantees.md allows."""

import math
from unittest import mock

import pytest

from buquet import RescheduleError
from buquet.core import keys
from buquet.worker.claim import write
from buquet.worker.scheduler.in_flight import InFlight
from buquet.worker.scheduler.remote import claim_bounds
from buquet.worker.scheduler.remote.claim_bounds import ClaimBounds
from tests.fleet.exposure import Exposure
from tests.fleet.fleet import new_fleet
from tests.simulation.faults.planting import altered, returns, skip
from tests.support.marks import heavy
from tests.support.planted_faults import caught

QUICK = 0.001

with_and_without_slow_hook = pytest.mark.parametrize("hook_seconds", [0, 0.2])


@pytest.fixture(params=["postgres-far", heavy("postgres")])
def fleet(request):
    with new_fleet(1, request.param) as fleet:
        yield fleet


def submit_backlog(fleet, count, *, batch_size=1, seconds=QUICK, **options):
    for _ in range(count // batch_size):
        fleet.submit_batch([fleet.vary(seconds) for _ in range(batch_size)], **options)


@pytest.mark.parametrize("threads", [2, 8, heavy(64)])
@pytest.mark.parametrize("batch_size", [1, 100])
def test_postgres_worker_holds_two_urgent_tasks_per_thread(fleet, batch_size, threads):
    submit_backlog(fleet, 300, batch_size=batch_size, ttl=120)
    fleet.run(1)

    exposure = Exposure(fleet, threads=threads)
    fleet.finish()

    assert threads <= exposure.most_claimed <= 2 * threads


@with_and_without_slow_hook
@pytest.mark.parametrize(("threads", "scale"), [(2, 1), (8, 1), heavy(32, 4)])
def test_kill_on_postgres_harms_a_few_dozen_single_tasks(fleet, threads, scale, hook_seconds):
    submit_backlog(fleet, 200 * scale)
    submit_backlog(fleet, 50, ttl=120)

    exposure = Exposure(fleet, threads=threads, hook_seconds=hook_seconds)
    fleet.finish()

    assert 16 < exposure.most_claimed <= 96 * scale
    assert exposure.most_repeated_or_skipped <= 64 * scale


@pytest.mark.parametrize(("ttl", "delayed", "repeated"), [(120, 16, 32), (None, 96, 64)])
def test_bounds_hold_while_some_requests_are_slow(fleet, ttl, delayed, repeated):
    fleet.database.delay = lambda request: fleet.chance.choice([0, 0, 0.3])
    submit_backlog(fleet, 300, ttl=ttl)

    exposure = Exposure(fleet)
    fleet.finish()

    assert exposure.most_claimed <= delayed
    assert exposure.most_repeated_or_skipped <= repeated


@with_and_without_slow_hook
@pytest.mark.parametrize("change", ["cancel", "add dependent"])
def test_results_that_lose_races_add_at_most_sixteen_urgent_tasks(fleet, change, hook_seconds):
    submit_backlog(fleet, 300, ttl=100)
    exposure = Exposure(fleet, hook_seconds=hook_seconds)
    while fleet.ended < 100:
        fleet.run(0.01)

    for _ in range(40):
        for task_id in sorted(exposure.claimed_ids):
            if change == "cancel":
                fleet.queue.cancel(task_id)
            else:
                fleet.queue.submit("other", 0, depends_on=[task_id])
        fleet.run(0.005)
    fleet.run(30)

    assert fleet.queue.stats().running == 0
    assert 16 < exposure.most_claimed <= 32
    assert exposure.most_repeated_or_skipped <= 32 + 16


@pytest.mark.parametrize("hook_seconds", [0.02, 0.2])
def test_slow_hooks_of_urgent_tasks_do_not_pile_up(fleet, hook_seconds):
    submit_backlog(fleet, 200, ttl=100)

    exposure = Exposure(fleet, hook_seconds=hook_seconds)
    fleet.finish()

    assert exposure.most_claimed <= 16
    assert exposure.most_repeated_or_skipped <= 32


def test_urgent_tasks_are_read_once_and_share_their_requests(fleet):
    submit_backlog(fleet, 300, ttl=60)

    with mock.patch.object(fleet.bucket, "get", wraps=fleet.bucket.get) as get:
        fleet.start()
        fleet.finish()

    assert sum("_first_" in call.args[0] for call in get.call_args_list) < 1.1 * 300
    assert sum(fleet.calls[name] for name in ("get", "put", "list", "delete")) < 0.6 * 300


def test_results_of_an_urgent_batch_keep_no_thread_idle(fleet):
    submit_backlog(fleet, 400, batch_size=100, seconds=0.15, ttl=30)

    fleet.start()
    fleet.finish()

    assert max(fleet.waits.values()) < 1.1 * 400 * 0.15 / 8


def test_batch_with_one_due_task_is_not_read_while_there_is_no_room(fleet, monkeypatch):
    def reschedule_once(seconds, context):
        if seconds < 0 and not context.task.reschedule_count:
            raise RescheduleError(-seconds)
        fleet.handle(QUICK, context)

    fleet.handler = reschedule_once
    fleet.submit_batch([-1 - 0.02 * number for number in range(20)], priority=1)
    submit_backlog(fleet, 700)
    monkeypatch.setattr(claim_bounds, "STARTED_PER_THREAD", 1)
    monkeypatch.setattr(claim_bounds, "MIN_STARTED", 1)

    fleet.start()
    fleet.finish()  # the simulation reports a thread that spins

    assert fleet.workers[0]._run.dispatcher.reads < fleet.submitted


def test_waiting_for_room_leaves_no_thread_to_a_lower_priority(fleet):
    fleet.start(types=("work", "other"))
    fleet.run(1)
    fleet.queue.pause()
    fleet.run(5)
    submit_backlog(fleet, 300, ttl=60, priority=1)
    long_ids = [fleet.submit(600, "other") for _ in range(8)]

    fleet.queue.resume()
    fleet.run(40)

    assert min(map(list(fleet.waits).index, long_ids)) >= 300 - 16


def test_results_that_cannot_be_written_hold_up_no_other_task(fleet):
    fleet.start()
    fleet.submit(QUICK)
    fleet.finish()
    stuck_ids = fleet.submit_batch([QUICK] * 16, ttl=60)
    stuck_key = keys.batch_key(keys.batch_id_of_task(stuck_ids[0]))

    def refuse_results(request):
        return "refuses" if request.key == stuck_key and stuck_ids[0] in fleet.waits else None

    fleet.database.fault = refuse_results
    fleet.run(20)
    task_id = fleet.submit(QUICK, ttl=30)
    fleet.run(25)

    assert fleet.waits.keys() >= {*stuck_ids, task_id}


@with_and_without_slow_hook
def test_kill_on_s3_harms_one_single_task_per_thread(hook_seconds):
    with new_fleet() as fleet:
        submit_backlog(fleet, 150, ttl=120)

        exposure = Exposure(fleet, hook_seconds=hook_seconds)
        fleet.finish()

    assert exposure.most_claimed == exposure.most_repeated_or_skipped == 8


@pytest.mark.parametrize(("seconds", "hook_seconds"), [(QUICK, 0), (QUICK, 0.05), heavy(1, 0)])
@pytest.mark.parametrize(
    ("profile", "batch_size"), [("sqlite", 1), ("sqlite", 100), (None, 100), ("postgres-far", 100)]
)
@pytest.mark.each_value_once
def test_kill_harms_at_most_65_other_tasks_per_thread(profile, batch_size, seconds, hook_seconds):
    with new_fleet(1, profile) as fleet:
        submit_backlog(fleet, 400, batch_size=batch_size, seconds=seconds)

        exposure = Exposure(fleet, threads=2, hook_seconds=hook_seconds)
        fleet.finish()

    assert 0 < exposure.most_unfinished <= 2 * 65
    assert exposure.longest_result_delay < 2.1
    assert exposure.most_repeated_or_skipped <= 2 * 2 * 65


@pytest.mark.parametrize(
    "fault",
    [
        caught(
            "no deadline counts as near",
            (claim_bounds, "URGENT_WITHIN_LEASES"),
            0,
            test_postgres_worker_holds_two_urgent_tasks_per_thread,
        ),
        caught(
            "a write claims more of a batch than there is room for",
            ClaimBounds.room,
            lambda room, *arguments, **options: room(*arguments, **options) and math.inf,
            test_postgres_worker_holds_two_urgent_tasks_per_thread,
            batch_size=100,
        ),
        caught(
            "results that have lost a race no longer count",
            InFlight.add_again,
            skip,
            test_results_that_lose_races_add_at_most_sixteen_urgent_tasks,
            change="add dependent",
        ),
        caught(
            "results are replaced beyond the bound",
            ClaimBounds.is_exceeded,
            returns(False),
            test_results_that_lose_races_add_at_most_sixteen_urgent_tasks,
            change="add dependent",
        ),
        caught(
            "any number of results wait for their write",
            ClaimBounds.allows_start,
            returns(True),
            test_kill_on_postgres_harms_a_few_dozen_single_tasks,
            threads=8,
        ),
        caught(
            "results keep their room after a failed write",
            write._handle_error,
            lambda handle, context, write: handle(
                altered(context, "dispatcher.stop_counting", skip), write
            ),
            test_results_that_cannot_be_written_hold_up_no_other_task,
        ),
        caught(
            "batches are read although there is no room",
            ClaimBounds.has_room_to_read,
            returns(True),
            test_urgent_tasks_are_read_once_and_share_their_requests,
        ),
    ],
)
def test_planted_fault_is_caught(fault, request):
    with new_fleet(1, "postgres-far") as fleet:
        fault.assert_fails_its_test(request, fleet=fleet)
