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

    reserved = driver.scheduler.reservations.reserve(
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
        len(
            scheduler.reservations.reserve(
                "", 20 * [evolve(task("plain"), **fields)], is_next=True
            ).tasks
        )
        == claims
    )


def test_tasks_with_a_shared_limit_are_not_prefetched():
    driver = Driver(threads=2)
    driver.usage.note_duration("locked", 0.01)
    requests = driver.scheduler.limit_requests
    request = LimitRequest("a", Limit("locked", concurrency=2), "locked", tasks=2)
    assert requests.begin(request)
    requests.end(request, requests.decide_write(request, LimitRecord(), 0))
    driver.scheduler.update(NOW, 0, may_claim=True, idle_threads=1, unstarted_tasks=0)

    reserved = driver.scheduler.reservations.reserve("", 2 * [task("locked")], "a", is_next=True)

    assert len(reserved.tasks) == 1
