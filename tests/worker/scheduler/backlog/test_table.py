"""Which entries stay in memory, and when the others are listed again."""

import pytest

from buquet.core.records import WorkerRecord
from buquet.core.slots import LimitRecord
from buquet.worker.messages import ScanKind
from buquet.worker.scheduler.backlog import table
from tests.worker.scheduler.driver import MOMENT, NOW, Driver


def test_waiting_lane_is_refilled_when_an_evicted_entry_can_start(
    monkeypatch,
):
    monkeypatch.setattr(table, "MAX_CANDIDATES", 10)
    driver = Driver()
    for number in range(30):
        driver.ask("hourly", str(number), LimitRecord(last_start=NOW - 599 - 10 * number))
        driver.submit("hourly", f",l={number}")
    driver.submit()
    driver.scan()
    assert (driver.order(), driver.scheduler.burst_status().must_go_on) == ([30], True)
    driver.index.pop()

    driver.at(2729)
    assert driver.order() == [28, 29]
    assert ScanKind.REFILL not in driver.scheduler.plan().scans
    driver.at(2730)
    assert ScanKind.REFILL in driver.scheduler.plan().scans
    driver.scan(ScanKind.REFILL)
    assert driver.order() == [27]


@pytest.mark.parametrize(("backlog_size", "order"), [(100, [1, 0]), (1, [0, 1])])
def test_distant_deadline_goes_first_only_if_the_backlog_puts_it_at_risk(backlog_size, order):
    driver = Driver()
    driver.usage.note_duration("plain", 60)
    driver.submit(size=backlog_size)
    driver.submit(ttl=1000)

    driver.scan()

    assert driver.order() == order


def test_a_lane_is_refilled_before_a_new_share_runs_out(monkeypatch):
    monkeypatch.setattr(table, "MAX_CANDIDATES", 200)
    driver = Driver()
    scheduler = driver.scheduler
    for _ in range(300):
        driver.submit()
    scheduler.roster_read(record("me"), [record("a")])
    driver.scan()
    scheduler.roster_read(record("me"), [record("z")])  # the two halves change hands

    reads = 0
    while ScanKind.REFILL not in scheduler.plan().scans:
        driver.read_and_drop()
        reads += 1

    assert reads == 75


def record(worker_id):
    times = dict.fromkeys(["started_at", "heartbeat_at", "lease_expires_at"], MOMENT)
    return WorkerRecord(id=worker_id, host="", pid=1, threads=2, task_types=("plain",), **times)
