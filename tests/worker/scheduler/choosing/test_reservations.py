"""Which tasks of a batch are claimed."""

import pytest
from attrs import evolve

from tests.worker.scheduler.driver import Driver, task


@pytest.mark.parametrize(("kind", "key"), [("plain", ""), ("single", ""), ("locked", "a")])
@pytest.mark.parametrize(("priority", "claims"), [(0, 1), (100, 0)])
def test_a_result_passes_its_slot_on_within_the_batch_only_if_that_is_first(
    kind, key, priority, claims
):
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
