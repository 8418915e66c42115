"""After a missed deadline, tasks that are about to expire go last within their priority."""

import pytest

from tests.worker.scheduler.driver import Driver


def driver_after_miss(*entries, seconds_later=0):
    """Return a driver whose claims take 2.5 s, and that has missed one deadline."""
    driver = Driver()
    for options in entries:
        driver.submit(**options)
    driver.scan()
    driver.scheduler._margin.note_miss(2.5)
    driver.at(seconds_later)
    return driver


def test_slow_claims_alone_do_not_change_the_order():
    driver = Driver()
    driver.submit(ttl=1)
    driver.submit(ttl=8)
    driver.scan()

    driver.scheduler._margin.note_lead_time(2.5)
    driver.at(0)

    assert driver.order() == [0, 1]


def test_tasks_within_the_margin_go_last_with_the_latest_deadline_first():
    driver = driver_after_miss({"ttl": 1}, {"ttl": 2}, {"ttl": 3}, {})

    assert driver.order() == [2, 3, 1, 0]


def test_demoted_task_goes_before_lower_priorities():
    driver = driver_after_miss({"ttl": 8}, {"ttl": 1, "priority": 1}, {"priority": 1})

    assert driver.order() == [2, 1, 0]


def test_demoted_task_waits_for_its_limit():
    driver = driver_after_miss({"kind": "single", "ttl": 1})

    driver.claim("single")
    assert driver.order() == []

    driver.finish()
    assert driver.order() == [0]


@pytest.mark.parametrize(("seconds", "margin"), [(0, 2.5), (10, 2), (60, 0), (-60, 0)])
def test_margin_shrinks_over_time(seconds, margin):
    assert driver_after_miss(seconds_later=seconds).scheduler._margin.seconds == margin


@pytest.mark.parametrize("threads", [1, 8, 100])
def test_stall_of_every_thread_leaves_no_margin(threads):
    margin = Driver(threads=threads).scheduler._margin

    for _ in range(threads):
        margin.note_miss(30)

    assert margin.seconds == 0


def test_fast_starts_undo_the_margin_of_a_slow_spell():
    margin = Driver(threads=2).scheduler._margin
    for _ in range(8):
        margin.note_miss(15)
    assert margin.seconds > 15

    for _ in range(3):
        margin.note_lead_time(0.05)

    assert margin.seconds == pytest.approx(3.15)
