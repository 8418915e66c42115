"""Notifications start tasks sooner, and nothing depends on them."""

from collections import Counter
from itertools import cycle
from unittest import mock

import pytest
from attrs import evolve

from buquet.core.keys import READY
from buquet.worker.messages import Announcement
from buquet.worker.scheduler.scheduler import Scheduler
from tests.fleet.fleet import CLAIM, POLL_MAX, new_fleet
from tests.simulation.faults.planting import Fault, returns, with_altered
from tests.simulation.notifications import garble

PROMPT = 0.03
"""Seconds for a submit, a notification, a poll and a claim."""

TROUBLE = {
    "lost": lambda _process, _keys: [],
    "repeated": lambda _process, keys: [(0, keys), (0.001, keys), (1, keys)],
    "malformed": lambda _process, keys: [(0, garble(keys))],
}


@pytest.fixture
def fleet():
    with new_fleet(profile="postgres") as fleet:
        yield fleet


def count_polls(fleet):
    """Return a counter of each process's polls from now on."""
    polls = Counter()

    def note(request):
        if request.operation == "list" and request.key.startswith(READY):
            polls[request.process.name] += 1

    fleet.database.fault = note
    return polls


@pytest.mark.parametrize("trouble", TROUBLE)
def test_each_task_runs_once_despite_faulty_notifications(fleet, trouble):
    channel = fleet.database.channel
    working, channel.deliveries = channel.deliveries, TROUBLE[trouble]
    fleet.add_producers()
    fleet.start(2)
    fleet.run(65)

    task_ids = fleet.traffic(2, 10)
    fleet.run(POLL_MAX + CLAIM)
    channel.deliveries = working
    later_ids = fleet.traffic(1, 10)
    fleet.finish()

    assert fleet.ran_on.total() == len(fleet.waits) == fleet.submitted
    assert max(fleet.waits[each] for each in task_ids) < POLL_MAX + CLAIM
    assert max(fleet.waits[each] for each in later_ids) < PROMPT


@pytest.mark.parametrize("rate", [5, 200])
def test_one_thread_keeps_the_order_if_notifications_are_lost_or_late(fleet, rate):
    delays = cycle([[], [0.3], [0]])
    fleet.database.channel.deliveries = lambda _, keys: [(each, keys) for each in next(delays)]
    fleet.start(threads=1)
    fleet.run(10)

    task_ids = fleet.traffic(rate, 100 / rate, takes=0.002)
    fleet.finish()

    assert list(fleet.waits) == task_ids


def test_only_the_owner_of_a_share_polls_after_a_notification(fleet):
    fleet.start(4)
    fleet.run(65)
    polls = count_polls(fleet)
    needless_polls = 0

    for _ in range(20):
        polls.clear()
        task_id = fleet.submit(1)
        fleet.run(PROMPT)
        assert task_id in fleet.waits
        del polls[fleet.queue.get(task_id).worker_id]
        needless_polls += polls.total()
        fleet.run(fleet.vary(2))

    assert needless_polls <= 5  # regular polls that happen to fall into those moments
    assert len(fleet.ran_on) == 4


@pytest.mark.parametrize("busy_workers", [1, 3])
def test_busy_owner_passes_a_notification_on_to_an_idle_worker(fleet, busy_workers):
    fleet.start(busy_workers + 1, threads=1)
    fleet.run(65)
    for _ in range(busy_workers):
        fleet.submit(600)
        fleet.run(2)

    task_ids = []
    for _ in range(20):
        task_ids.append(fleet.submit(0.1))
        fleet.run(fleet.vary(3))

    assert max(fleet.waits[each] for each in task_ids) < PROMPT


def test_notification_goes_round_a_busy_fleet_only_once(fleet):
    fleet.start(3, threads=1)
    fleet.run(65)
    for _ in range(3):
        fleet.submit(600)
        fleet.run(2)
    channel = fleet.database.channel

    with mock.patch.object(channel, "notify", wraps=channel.notify) as notify:
        fleet.submit(1)
        fleet.run(5)

    assert notify.call_count == 3


def test_bursts_and_workers_without_doorbell_do_not_listen(fleet):
    for options in ({"burst": True}, {"doorbell": False}, {}):
        fleet.submit(60)
        fleet.start(threads=1, **options)
        fleet.run(5)

    listeners = [each.process for each in fleet.database.channel.subscriptions]

    assert len(fleet.ran_on) == 3
    assert listeners == [fleet.processes[-1]]


@pytest.mark.parametrize("doorbell", [True, False])
def test_producer_notifies_only_with_doorbell(fleet, doorbell):
    announced = []
    fleet.database.channel.notify = announced.extend
    fleet.add_producers(doorbell=doorbell)

    task_ids = fleet.traffic(1, 5)
    fleet.run(1)

    assert task_ids
    assert len(announced) == (len(task_ids) if doorbell else 0)


def idle_requests(*, listens):
    """Count the requests of a worker, while only tasks of another type arrive."""
    with new_fleet(profile="postgres") as fleet:
        process, worker = fleet.add_worker()
        store = worker.queue.store
        if not listens:
            store._abilities = evolve(store._abilities, subscribe=None)
        fleet.engine.start(process, "main", worker.run)
        fleet.run(120)
        fleet.traffic(2, 30, task_type="other")
        assert len(fleet.database.channel.subscriptions) == listens
        return fleet.calls


def test_listening_costs_an_idle_worker_no_requests():
    assert idle_requests(listens=True) <= idle_requests(listens=False)


PLANTED_FAULTS = [
    Fault("notifications are ignored", Scheduler.entries_announced, returns(Announcement())),
    Fault(
        "every worker polls",
        Scheduler.entries_announced,
        with_altered("_roster.expiry_rank", returns(0)),
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS, ids=lambda fault: fault.name)
def test_a_planted_fault_is_found(fleet, fault):
    with fault.planted(), pytest.raises(AssertionError):
        test_only_the_owner_of_a_share_polls_after_a_notification(fleet)
