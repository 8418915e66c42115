"""Which batch is next."""

import pytest

from buquet.core.slots import LimitRecord
from buquet.worker.messages import ScanKind
from buquet.worker.scheduler.backlog import table
from buquet.worker.scheduler.choosing.order import LOWER_PRIORITY_WAIT_SECONDS, Order
from buquet.worker.scheduler.remote import hints
from buquet.worker.scheduler.scheduler import Scheduler
from tests.simulation.faults.planting import skip, with_altered
from tests.support.planted_faults import caught
from tests.worker.scheduler.driver import Driver, task


@pytest.mark.parametrize(
    ("entries", "order"),
    [
        ([{}, {}, {}], [0, 1, 2]),
        ([{"priority": -1}, {}, {"priority": 1}], [2, 1, 0]),
        ([{}, {"ttl": 3600}, {"ttl": 9}, {"ttl": 5}], [3, 2, 0, 1]),
        ([{"ttl": 5}, {"priority": 1}], [1, 0]),
        ([{}, *5 * [{"ttl": 5}]], [1, 2, 3, 0, 4, 5]),
        ([{"ttl": -1, "priority": 9}, {}], [1, 0]),
        ([{"labels": ",w"}, {"labels": ",w", "ttl": 5}, {"labels": ",w", "ttl": -1}, {}], [3, 2]),
        ([{"kind": "other"}, {"kind": "other", "ttl": -1}, {}], [2, 1]),
        ([{"labels": ",f=paused"}, {"labels": ",f=another"}], [1]),
        ([{"kind": "hourly", "labels": f",l={key}"} for key in "aba"], [1]),
        ([{"kind": "hourly", "labels": ",l=a", "ttl": -1}, {}], [1, 0]),
    ],
)
def test_batches_are_chosen_in_scheduling_order(entries, order):
    driver = Driver(("pause", "paused"), ("claim", "hourly", "a"))
    for each in entries:
        driver.submit(**each)
    driver.scan()

    assert driver.order() == order


def test_a_lower_priority_waits_for_a_refill_although_a_pause_ends_meanwhile(monkeypatch):
    monkeypatch.setattr(table, "MAX_CANDIDATES", 4)
    driver = Driver(("pause", "slow"))
    for priority in [1, 1, 1, 1, 0]:
        driver.submit(priority=priority)
    driver.scan()
    assert driver.order() == [0, 1, 2]

    driver.scheduler.scan_begun(ScanKind.REFILL)
    driver.pause()

    assert driver.order() == []
    driver.scan(ScanKind.REFILL)
    assert driver.order() == [3, 4]


@pytest.mark.parametrize("taken", [1, 2, 3])
def test_lower_priority_waits_for_refill_after_peer_claims_higher_ones(monkeypatch, taken):
    monkeypatch.setattr(table, "MAX_CANDIDATES", 4)
    driver = Driver()
    for priority in [1, 1, 1, 1, 0]:
        driver.submit(priority=priority)
    driver.scan()

    driver.scheduler.peer_seen("peer", " ".join(map(hints._hash_entry_key, driver.index[:taken])))

    assert driver.order() == [*range(taken, 3)]
    assert ScanKind.REFILL in driver.scheduler.plan().scans
    driver.scan(ScanKind.REFILL)
    assert driver.order() == [3, 4]


def reading_the_higher_of_two_priorities(kind="plain", labels=""):
    """Return a driver, and the candidate that one of its threads has begun to read."""
    driver = Driver(("submit", kind, labels, 1), ("submit", kind), ("scan",))
    higher = driver.scheduler.first_batch()
    driver.scheduler.begin_read(higher)
    return driver, higher


def test_a_lower_priority_waits_a_moment_for_a_claim_that_has_lost_a_race():
    driver, higher = reading_the_higher_of_two_priorities()
    reserved = driver.scheduler.reserve(higher.entry.key, [task("plain", priority=1)], is_next=True)

    driver.scheduler.claims_written(reserved, [])

    assert driver.order() == []
    driver.at(LOWER_PRIORITY_WAIT_SECONDS)
    assert driver.order() == [1]


def test_a_lower_priority_waits_for_a_batch_that_another_thread_is_writing():
    driver, higher = reading_the_higher_of_two_priorities()

    driver.scheduler.reads_ended([higher])  # without news of the batch, which its writer will bring

    assert driver.order() == []
    driver.scheduler.batch_seen(higher)
    assert driver.order() == [0, 1]


def test_a_lower_priority_leaves_the_slot_to_a_batch_that_is_being_read():
    driver, higher = reading_the_higher_of_two_priorities("locked", ",l=a")
    scheduler = driver.scheduler
    lower = (
        scheduler.first_batch()
    )  # its entry does not name the limit, so only its read shows the rival
    scheduler.begin_read(lower)
    driver.ask("locked", "a", LimitRecord())

    for_lower = scheduler.reserve(lower.entry.key, [task("locked")], "a", is_next=True)
    urgent = task("locked", priority=1)
    for_higher = scheduler.reserve(higher.entry.key, [urgent], "a", is_next=True)

    assert not for_lower.tasks
    assert for_higher.tasks == [urgent]


PLANTED_FAULTS = [
    caught(
        "a batch that has lost a race is passed",
        Scheduler.claims_written,
        with_altered("_order.make_lower_priorities_wait", skip),
        test_a_lower_priority_waits_a_moment_for_a_claim_that_has_lost_a_race,
    ),
    caught(
        "a batch that another thread is writing is passed",
        Scheduler.reads_ended,
        with_altered("_order.make_lower_priorities_wait", skip),
        test_a_lower_priority_waits_for_a_batch_that_another_thread_is_writing,
    ),
    caught(
        "a batch that is being read is passed under its limit",
        Order.wait_for_rivals_being_read,
        with_altered("make_lower_priorities_wait", skip),
        test_a_lower_priority_leaves_the_slot_to_a_batch_that_is_being_read,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
