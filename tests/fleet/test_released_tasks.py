"""A prefetched task that never started keeps its place in the order when it is released."""

from datetime import timedelta

import pytest

from buquet.core import index, transitions
from buquet.core.transitions import release
from buquet.worker import jobs
from buquet.worker.scheduler.backlog import lanes, table
from buquet.worker.scheduler.backlog.ready_queue import ReadyQueue
from tests.fleet.fleet import new_fleet
from tests.support.marks import heavy
from tests.support.planted_faults import caught

QUICK = 0.001


@pytest.fixture(params=["postgres-far", "sqlite"])
def fleet(request):
    with new_fleet(1, request.param) as fleet:
        yield fleet


def released_ids(fleet):
    tasks = fleet.queue.list(limit=None)
    return [task.id for task in tasks if any(each.event == "released" for each in task.history)]


def most_overtaken(fleet, task_ids):
    """Return by how many newer tasks a task was passed at most."""
    places = {task_id: place for place, task_id in enumerate(fleet.waits)}
    return max(places[task_id] - place for place, task_id in enumerate(task_ids))


def stop_while_prefetching(fleet):
    """Stop the first worker as soon as it has a few prefetched tasks."""
    worker = fleet.workers[0]
    while len(fleet.waits) < 20 or len(worker._run.dispatcher._scheduler.waiting_claims()) < 5:
        assert fleet.ended < fleet.submitted
        fleet.run(0.001)
    fleet.engine.start(fleet.processes[0], "stop", worker.stop)


@pytest.mark.parametrize(("ttl", "is_unique"), [(None, False), (3600, False), heavy(None, True)])
def test_tasks_keep_their_place_after_a_deploy(fleet, monkeypatch, ttl, is_unique):
    monkeypatch.setattr(table, "MAX_CANDIDATES", 200)  # the backlog doesn't fit in memory
    keys = [str(number) if is_unique else None for number in range(400)]
    task_ids = [fleet.submit(0.005, ttl=ttl, unique=key) for key in keys]
    fleet.run(600)  # until the backlog is older than any poll looks back
    fleet.start()
    stop_while_prefetching(fleet)
    fleet.run(1)

    fleet.start()
    fleet.finish()

    assert released_ids(fleet)
    assert most_overtaken(fleet, task_ids) < 8


def test_overlapping_worker_runs_released_tasks_next_and_once(fleet):
    fleet.queue.pause()
    task_ids = [fleet.submit(0.09) for _ in range(600)]
    fleet.start(2)
    fleet.run(70)  # until they know of each other
    fleet.queue.resume()
    stop_while_prefetching(fleet)
    fleet.run(1.5)  # a busy worker looks for new entries about once a second
    started_ids = set(fleet.waits)
    fleet.finish()

    assert set() < set(released_ids(fleet)) <= started_ids
    assert len(started_ids) < len(task_ids) / 2
    assert fleet.ran_on.total() == len(task_ids)


@pytest.mark.parametrize("profile", [None, "postgres-far", "sqlite"])
def test_batch_keeps_its_order_and_its_place_after_a_deploy(profile):
    with new_fleet(1, profile) as fleet:
        batches = [fleet.submit_batch([0.02] * 100) for _ in range(4)]
        fleet.start(threads=1)
        stop_while_prefetching(fleet)
        fleet.run(1)
        started_count = len(fleet.waits)

        fleet.start(threads=1)
        fleet.finish()

        assert released_ids(fleet)
        assert list(fleet.waits)[started_count] in batches[0]
        assert [task_id for task_id in fleet.waits if task_id in batches[0]] == batches[0]


def test_tasks_keep_their_place_behind_slow_tasks(fleet):
    task_ids = [fleet.submit(20 if number in (30, 31) else QUICK) for number in range(300)]

    fleet.start(threads=2)
    fleet.finish()

    assert released_ids(fleet)
    assert most_overtaken(fleet, task_ids) < 2


def test_idle_peer_soon_runs_released_tasks_of_an_old_backlog_once(fleet):
    for number in range(60):
        fleet.submit(300 if number in (30, 31) else QUICK)
    fleet.run(600)
    fleet.start(threads=2)
    fleet.run(1)

    fleet.start()  # it finds the prefetched tasks claimed, and plans to wait for their lease
    fleet.run(7)

    assert released_ids(fleet)
    assert fleet.ran_on.total() == len(fleet.waits) == 60


def test_new_unique_task_with_a_past_time_goes_behind_the_backlog(fleet):
    task_ids = [fleet.submit(0.5) for _ in range(10)]
    past = fleet.queue.now() - timedelta(hours=1)
    task_ids.append(fleet.submit(0.5, schedule_at=past, unique="reminder"))

    fleet.start(threads=1)
    fleet.finish()

    assert list(fleet.waits) == task_ids


def test_released_task_that_expires_has_not_run(fleet):
    for number in range(40):
        fleet.submit(300 if number in (20, 21) else QUICK, ttl=150)

    fleet.start(threads=2)
    fleet.run(160)

    tasks = [fleet.queue.get(task_id) for task_id in released_ids(fleet)]
    states = {(task.status, task.attempt, task.started_at) for task in tasks}
    assert states == {("expired", 0, None)}


@pytest.mark.parametrize(
    "fault",
    [
        caught(
            "a released task gets a new due time",
            transitions.release_unstarted,
            lambda _original, task, facts: release(task, facts),
            test_tasks_keep_their_place_behind_slow_tasks,
        ),
        caught(
            "a released task's entry doesn't show its wait",
            (index, "tail_with_wait"),
            lambda _original, tail, _wait: tail,
            test_tasks_keep_their_place_after_a_deploy,
        ),
        caught(
            "released tasks are truncated with the backlog",
            (lanes, "RELEASED"),
            0,
            test_tasks_keep_their_place_after_a_deploy,
        ),
        caught(
            "released tasks stay in the share of the worker that has stopped",
            ReadyQueue._ownership_tier,
            lambda tier, queue, batch, now: tier(queue, batch._replace(due=batch.entry.due), now),
            test_overlapping_worker_runs_released_tasks_next_and_once,
        ),
        caught(
            "a release doesn't move the entry",
            jobs.released,
            lambda released, claim: released(claim)._replace(wake=False),
            test_idle_peer_soon_runs_released_tasks_of_an_old_backlog_once,
        ),
    ],
)
def test_planted_fault_is_caught(fault, request):
    with new_fleet(1, "postgres-far") as fleet:
        fault.assert_fails_its_test(request, fleet=fleet)
