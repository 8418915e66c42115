"""Lists read batches in parallel, and a short list reads few that it does not need."""

import threading
from collections import Counter
from itertools import islice
from typing import Any

import pytest

from buquet import Queue, StoreUnavailable
from buquet.client.query import read_ahead
from buquet.client.query.selection import Selection
from buquet.testing import FakeClock, FaultyStore
from tests.fleet.fleet import Remote, new_fleet
from tests.simulation.engine import Process
from tests.support.large_queue import LargeQueue

pytestmark = pytest.mark.long

KINDS = {"completed": "completed", "failed": "failed", "pending": "ready"}


@pytest.fixture(scope="module")
def large() -> LargeQueue:
    return LargeQueue.of(FakeClock().now(), **dict.fromkeys(KINDS.values(), 400))


def read_one_by_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_ahead, "MAX_READS_PER_THREAD", 0)


def listed(large: LargeQueue, **filters: Any) -> tuple[list[str], Counter[str]]:
    store = FaultyStore(large.in_memory())
    ids = [task.id for task in Queue(store).list(**filters)]
    return ids, Counter(call.op for call in store.calls)


@pytest.mark.parametrize("status", KINDS)
@pytest.mark.parametrize("limit", [1, 20, None])
def test_a_list_has_the_same_tasks_and_at_most_an_eighth_more_reads(
    large: LargeQueue, monkeypatch: pytest.MonkeyPatch, status: str, limit: int | None
) -> None:
    ids, requests = listed(large, status=status, limit=limit)
    read_one_by_one(monkeypatch)
    _, needed = listed(large, status=status, limit=limit)

    assert ids == large.ids[status][:limit]
    assert requests["list"] == needed["list"]
    assert requests["get"] <= needed["get"] * (9 / 8 if limit else 1)


@pytest.mark.parametrize("status", KINDS)
def test_a_long_search_takes_under_a_fifth_of_the_round_trips(
    large: LargeQueue, monkeypatch: pytest.MonkeyPatch, status: str
) -> None:
    # The simulation does not limit threads, so a round may have only one read for each.
    monkeypatch.setattr(read_ahead, "MAX_READS_PER_THREAD", 1)
    with new_fleet() as fleet:
        fleet.bucket, process, ended = large.in_memory(), Process(fleet.engine, "operator"), []
        queue, begun = Queue(Remote(fleet, process, 0.02)), fleet.engine.time

        def search() -> None:
            assert not list(queue.list(status, error="never"))
            ended.append(fleet.engine.time)

        fleet.engine.start(process, "search", search)
        fleet.run(60)

    assert fleet.calls["get"] >= 400
    assert ended[0] - begun < 0.02 * fleet.calls["get"] / 5


@pytest.mark.parametrize("status", KINDS)
def test_request_budget_finds_same_tasks_with_parallel_reads(
    large: LargeQueue, monkeypatch: pytest.MonkeyPatch, status: str
) -> None:
    def search() -> list[str]:
        store = FaultyStore(large.in_memory())
        found = Queue(store).inspector.tasks(Selection.of({"status": status}), 301)
        ids = [task.id for task in found]
        assert found.is_truncated
        assert len(store.calls) == 301
        return ids

    parallel = search()
    read_one_by_one(monkeypatch)

    assert parallel == search()


def test_suspended_list_iterator_makes_no_requests(large: LargeQueue) -> None:
    store = FaultyStore(large.in_memory())
    tasks = Queue(store).list("completed")
    list(islice(tasks, 300))
    made = len(store.calls)

    for each in threading.enumerate():
        if each.name == "buquet-list":
            each.join(60)

    assert len(store.calls) == made
    assert len(list(tasks)) == 100


def test_outage_during_parallel_reads_is_raised_to_caller(large: LargeQueue) -> None:
    store = FaultyStore(large.in_memory())
    for number in range(200, 220):
        store.fail_before(number, StoreUnavailable("The store is away."))

    with pytest.raises(StoreUnavailable):
        list(Queue(store).list())
