"""What a long backlog costs a worker in work of its own, and that saving it changes no order."""

import math
from collections import Counter
from datetime import timedelta
from unittest import mock

import pytest

from buquet.worker.scheduler.backlog import ready_queue, table
from buquet.worker.scheduler.backlog.ready_queue import ReadyQueue
from tests.simulation.faults.planting import altered, with_altered
from tests.simulation.run import run_seed
from tests.support.planted_faults import caught


def places(queue):
    return [
        {
            (lane, *place[:3], place.candidate.entry.key)
            for lane, heap in heaps.items()
            for place in heap
            if queue._push_ids.get(place.candidate.entry.key) == place.push_id
        }
        for heaps in (queue._heaps_by_age, queue._heaps_at_risk)
    ]


@pytest.fixture
def kept_as_placed(monkeypatch):
    """After each scan, compare the queue with one that is built from nothing."""
    arrange, agrees = table.Table.arrange, Counter()

    def compare(self, now):
        arrange(self, now)
        kept = places(self._queue)
        self._queue.clear()
        self._alarms = []
        for row in self.rows.values():
            lane = row.lane if row.lane.kind or row.is_being_read else None
            row.lane = lane or self._classify(row.candidate, now).lane
            self._enqueue(row, now)
        agrees[kept == places(self._queue)] += len(kept[0])

    monkeypatch.setattr(table.Table, "arrange", compare)
    return agrees


def test_cached_order_is_correct_with_limits_pauses_and_crashes(kept_as_placed):
    for seed in range(14):
        assert run_seed(seed, "progress").violation is None

    assert kept_as_placed.keys() == {True}
    assert kept_as_placed[True] > 100


def test_cached_order_is_correct_with_near_deadlines_and_stuck_peer(fleet, kept_as_placed):
    fleet.start(threads=1)
    fleet.submit(3600)
    fleet.run(1)
    fleet.start(2, threads=1)
    for number in range(150):
        fleet.submit(1, **{"ttl": timedelta(seconds=20 + number * 7 % 120)} if number % 2 else {})
    fleet.submit_batch([1] * 20)

    fleet.run(90)

    assert kept_as_placed.keys() == {True}
    assert kept_as_placed[True] > 1000


def test_scans_do_not_push_backlog_onto_ready_queue_again(fleet, monkeypatch):
    push, pushed = ready_queue.ReadyQueue.push, []
    monkeypatch.setattr(
        ready_queue.ReadyQueue, "push", lambda *each: pushed.append(each) or push(*each)
    )
    for _ in range(300):
        fleet.submit(10, ttl=timedelta(days=1))
    fleet.start()
    fleet.calls.clear()

    fleet.run(60)

    assert fleet.calls["list"] > 10
    assert len(pushed) < 2 * 300


def _whatever_the_deadline(remove_reorderable, queue, now):
    with mock.patch.object(ready_queue, "DEADLINE_RISK_MARGIN_SECONDS", -math.inf):
        remove_reorderable(altered(queue, "_latest_deadline_at_risk", {}), now)


PLANTED_FAULTS = [
    caught(
        "a batch keeps its place as its deadline nears",
        ReadyQueue.remove_reorderable,
        _whatever_the_deadline,
        test_cached_order_is_correct_with_near_deadlines_and_stuck_peer,
    ),
    caught(
        "a batch keeps its place when it is overtaken",
        ReadyQueue.remove_reorderable,
        with_altered("_reached_due_times", [{}]),
        test_cached_order_is_correct_with_near_deadlines_and_stuck_peer,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
