"""A task is found, ring or no ring."""

import math
from datetime import timedelta

import pytest
from attrs import evolve

from buquet import StoreUnavailable
from buquet.core.keys import DOORBELL
from buquet.worker.scheduler import roster
from buquet.worker.scheduler.finding import remote_pace
from tests.fleet.fleet import CLAIM, POLL_MAX, measure
from tests.support.planted_faults import caught


def longest_wait(fleet, task_type="work", *, tasks=1, takes=0):
    """Submit without a ring just after each watch of a round, to a fleet that has come to rest."""
    fleet.queue.ledger.doorbell.is_rung = False
    ids = []
    for _ in range(6):
        fleet.run(6 * POLL_MAX)
        fleet.run(-fleet.engine.now().timestamp() % POLL_MAX + 0.05)
        ids += [fleet.submit(takes, task_type) for _ in range(tasks)]
    fleet.run(7 * POLL_MAX)
    return max(fleet.waits.get(each, math.inf) for each in ids)


@pytest.mark.parametrize("workers", [1, 2, 4, 7, 16, 40])
def test_idle_workers_find_task_within_poll_max(fleet, workers):
    fleet.start(workers)

    assert longest_wait(fleet) <= POLL_MAX + CLAIM


def test_worker_without_doorbell_finds_task_within_poll_max(fleet):
    fleet.start(doorbell=False)

    assert longest_wait(fleet) <= POLL_MAX + CLAIM
    assert not fleet.calls["doorbell get"]


@pytest.mark.parametrize("task_type", ["a", "b", "c", "rare"])
def test_workers_of_each_type_find_task_within_poll_max(fleet, task_type):
    for types in ("a", "a b", "b c", "a c", "a b c", "a", "c rare", "a b", "a"):
        fleet.start(types=types.split())
        fleet.run(0.1)

    assert longest_wait(fleet, task_type) <= POLL_MAX + CLAIM


@pytest.mark.parametrize(("old", "new"), [(1, 1), (3, 1), (4, 4)])
def test_task_is_found_within_poll_max_after_new_workers_join(fleet, old, new):
    fleet.start(old)
    fleet.run(20)
    fleet.start(new)

    assert longest_wait(fleet) <= POLL_MAX + CLAIM


@pytest.mark.parametrize("poll_max", [None, 60], ids=["without poll_max", "with another poll_max"])
def test_worker_does_not_rely_on_peers_with_different_poll_max(fleet, poll_max):
    fleet.start()
    fleet.run(0.5)
    (record,) = fleet.queue.workers()
    until = record.lease_expires_at + timedelta(hours=1)
    for name in "abc":
        peer = evolve(record, id=name, poll_max=poll_max, lease_expires_at=until)
        fleet.queue.ledger.workers.write(peer, None)

    assert longest_wait(fleet) <= POLL_MAX + CLAIM


@pytest.mark.parametrize(
    ("workers", "settings"),
    [
        (3, {"threads": 1}),
        (3, {"limits": {"concurrency": 1}}),
        (16, {"threads": 1}),
    ],
    ids=str,
)
def test_mostly_busy_fleet_finds_task_within_twice_poll_max(fleet, workers, settings):
    fleet.start(workers, **settings)
    fleet.run(20)
    for _ in range(workers - 1):
        fleet.submit(3600)

    assert longest_wait(fleet) <= 2 * POLL_MAX


def test_a_worker_passes_on_the_tasks_for_which_it_has_no_thread(fleet):
    fleet.start(4, threads=1)

    assert longest_wait(fleet, tasks=4, takes=20) <= 2 * POLL_MAX


@pytest.mark.parametrize("how", ["stops", "dies"])
def test_polling_turns_of_departed_workers_are_taken_over(fleet, how):
    fleet.start(4)
    fleet.run(20)
    for worker, process in list(zip(fleet.workers, fleet.processes, strict=True))[1:]:
        fleet.engine.start(process, how, worker.stop if how == "stops" else process.die)
    fleet.run(5 * 60 + 60 * (how == "dies"))  # the roster's time, and the lease

    assert longest_wait(fleet) <= POLL_MAX + CLAIM


def test_task_is_found_within_six_times_poll_max_just_after_peers_die(fleet):
    fleet.start(7)
    fleet.run(1)
    fleet.start()
    fleet.run(20)
    for process in fleet.processes[:-1]:
        process.die()

    assert longest_wait(fleet) <= 6 * POLL_MAX + CLAIM


@pytest.mark.parametrize("workers", [1, 4])
def test_task_is_found_when_store_throttles_doorbell_writes(fleet, workers):
    written_at = [-math.inf]

    def refuse(store, operation, key, *_, **__):
        if operation == "put" and key == DOORBELL:
            if fleet.engine.time < written_at[-1] + 1:
                raise StoreUnavailable("429 Too Many Requests")
            written_at.append(fleet.engine.time)

    fleet.on_request = refuse
    fleet.start(workers)
    fleet.run(65.6)  # just after a watch
    fleet.submit(0, ttl=10)
    fleet.run(0.75)

    task = fleet.submit(0, ttl=10)
    fleet.run(POLL_MAX + CLAIM)

    assert task in fleet.waits
    assert len(written_at[1:]) < fleet.calls["doorbell put"]


@pytest.mark.parametrize("workers", [1, 4])
def test_steady_traffic_without_rings_is_prompt_and_cheap(workers):
    found = measure(workers, rate=5, seconds=30, lead=30, producers=1, doorbell=False)

    assert found["p50"] <= 0.6
    assert found["million"] <= 21


def _with_peers_taken_for(**fields):
    def watches(real, own, task_type, others):
        return real(own, task_type, [evolve(each, **fields) for each in others])

    return watches


PLANTED_FAULTS = [
    caught(
        "workers of other types are relied on",
        roster._watches,
        _with_peers_taken_for(task_types=("a", "b", "c", "rare")),
        test_workers_of_each_type_find_task_within_poll_max,
        task_type="rare",
    ),
    caught(
        "workers with another poll_max are relied on",
        roster._watches,
        _with_peers_taken_for(poll_max=5),
        test_worker_does_not_rely_on_peers_with_different_poll_max,
    ),
    caught(
        "an idle worker never notices that peers have left",
        (roster, "IDLE_ROSTER_REFRESH_SECONDS"),
        3600,
        test_polling_turns_of_departed_workers_are_taken_over,
    ),
    caught(
        "a task without a ring is not followed up",
        (remote_pace, "FOLLOW_UP_POLL_FACTOR"),
        -1,
        test_steady_traffic_without_rings_is_prompt_and_cheap,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
