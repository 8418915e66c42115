"""Which tasks of a batch are claimed."""

import pytest
from attrs import evolve

from buquet import Limit
from buquet.core.slots import LimitRecord
from buquet.worker.messages import LimitRequest
from tests.worker.scheduler.driver import NOW, Driver, task


@pytest.mark.parametrize(("kind", "key"), [("plain", ""), ("single", ""), ("locked", "a")])
@pytest.mark.parametrize(("priority", "claims"), [(0, 1), (100, 0)])
def test_freed_slot_stays_in_batch_only_if_batch_is_next_in_order(kind, key, priority, claims):
    labels = key and f",l={key}"
    driver = Driver(
        ("claim", kind, key),
        ("submit", kind, labels),
        ("submit", kind, labels, priority),
        ("scan",),
    )

    reserved = driver.scheduler.reserve(
        driver.index[0], [task(kind)], key, is_next=False, ending_claims=driver.claims
    )

    assert len(reserved.tasks) == claims


@pytest.mark.parametrize(
    ("seconds", "fields", "claims"),
    [
        (9, {}, 2),
        (1, {}, 4),
        (0.05, {}, 10),
        (0.05, {"max_retries": 0}, 2),
        (0.05, {"lost_count": 1}, 2),
        (0.05, {"lost_count": 2}, 1),
    ],
)
def test_how_many_tasks_two_free_threads_claim(seconds, fields, claims):
    scheduler = (driver := Driver()).scheduler
    driver.usage.note_duration("plain", seconds)

    assert (
        len(scheduler.reserve("", 20 * [evolve(task("plain"), **fields)], is_next=True).tasks)
        == claims
    )


def test_tasks_with_a_shared_limit_are_not_prefetched():
    driver = Driver(threads=2)
    driver.usage.note_duration("locked", 0.01)
    request = LimitRequest("a", Limit("locked", concurrency=2), "locked", tasks=2)
    driver.request(request, LimitRecord())
    driver.scheduler.update(NOW, 0, may_claim=True, idle_threads=1)

    reserved = driver.scheduler.reserve("", 2 * [task("locked")], "a", is_next=True)

    assert len(reserved.tasks) == 1


@pytest.mark.parametrize(("urgent_key", "claims"), [("other", 1), ("a", 2)])
def test_old_batch_leaves_a_thread_to_an_urgent_batch_under_another_limit(urgent_key, claims):
    driver = Driver(("submit", "locked", ",l=a"), ("scan",))
    scheduler = driver.scheduler
    scheduler.begin_read(scheduler.first_batch())
    request = LimitRequest("a", Limit("locked", concurrency=2), "locked", tasks=2)
    driver.request(request, LimitRecord())
    driver.submit("locked", f",l={urgent_key}", ttl=5)
    driver.scan()

    reserved = scheduler.reserve(driver.index[0], 2 * [task("locked")], "a", is_next=True)

    assert len(reserved.tasks) == claims


def test_lost_claim_reopens_a_rate_limit_that_was_found_exhausted_meanwhile():
    driver = Driver(("ask", "hourly", "a", LimitRecord()))
    scheduler = driver.scheduler
    reserved = scheduler.reserve("", [task("hourly")], "a", is_next=True)
    driver.ask("hourly", "a", LimitRecord(last_start=NOW))
    assert scheduler.verdict("hourly", "a").is_long_wait

    scheduler.claims_written(reserved, [])

    assert scheduler.verdict("hourly", "a").room == 1
