"""When a worker lists the index again."""

from datetime import timedelta

import pytest

from buquet.core.doorbell import Ring
from buquet.core.keys import parse_entry
from buquet.ledger.doorbell import DoorbellReading
from buquet.store import Listed
from buquet.worker.messages import ScanKind
from buquet.worker.scheduler.finding.pace import FALLBACK_POLL_SECONDS, REVISION_CHECK_SECONDS
from tests.worker.scheduler.driver import MOMENT, NOW, Driver


@pytest.mark.parametrize(("cover", "is_peek_due"), [(10, True), (0, False)])
def test_busy_worker_keeps_peeking_only_while_producers_need_not_ring(cover, is_peek_due):
    driver = Driver(("submit",))
    driver.scheduler.doorbell_read(DoorbellReading("etag", Ring(NOW, cover)), NOW)
    driver.scan()

    driver.at(2)

    assert (ScanKind.PEEK in driver.scheduler.plan().scans) == is_peek_due


@pytest.fixture
def listening():
    """An idle worker on SQLite that has just polled, and listens for notifications."""
    driver = Driver(is_remote=False)
    driver.scheduler.doorbell_read(DoorbellReading("revision"), NOW)
    driver.scan()
    driver.scheduler.entries_announced(())
    return driver


def is_poll_due(driver, seconds):
    driver.at(seconds)
    return ScanKind.POLL in driver.scheduler.plan().scans


def test_idle_worker_polls_at_once_for_an_announced_entry(listening):
    listening.submit()

    listening.scheduler.entries_announced([parse_entry(listening.index[0])])

    assert is_poll_due(listening, 0.001)


def test_idle_worker_polls_later_for_a_write_that_nobody_has_announced(listening):
    assert listening.scheduler.plan().revision_check_interval == FALLBACK_POLL_SECONDS

    listening.scheduler.doorbell_read(DoorbellReading("next revision"), NOW)

    assert [is_poll_due(listening, seconds) for seconds in (0.2, 0.3)] == [False, True]


def test_worker_checks_often_after_an_unannounced_task_until_it_hears_of_one(listening):
    scheduler = listening.scheduler
    listening.submit("other")
    listening.at(10)
    scheduler.scan_begun(ScanKind.POLL)
    key = listening.index[0]
    scheduler.page_listed(ScanKind.POLL, [Listed(key, MOMENT + timedelta(seconds=10))])
    scheduler.scan_ended(ScanKind.POLL)
    assert scheduler.plan().revision_check_interval == REVISION_CHECK_SECONDS

    scheduler.entries_announced(())

    assert scheduler.plan().revision_check_interval == FALLBACK_POLL_SECONDS


def test_poll_for_an_announced_entry_is_followed_by_one_for_any_that_was_not(listening):
    scheduler = listening.scheduler
    listening.submit()
    scheduler.entries_announced([parse_entry(listening.index[0])])
    assert not scheduler.plan().reads_revision

    listening.scan(ScanKind.POLL)

    assert [is_poll_due(listening, seconds) for seconds in (0.2, 0.3)] == [False, True]
    assert scheduler.plan().reads_revision


def test_worker_with_a_backlog_relies_on_notifications_too(listening):
    for _ in range(50):
        listening.submit()
    listening.scan(ScanKind.POLL)

    assert listening.scheduler.plan().revision_check_interval == FALLBACK_POLL_SECONDS
