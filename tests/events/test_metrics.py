import threading
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

import pytest
from prometheus_client import REGISTRY

from buquet import PermanentError, Queue, RescheduleError, Worker
from buquet.events import metrics
from buquet.ledger.lock import Lock
from buquet.store import Change, Conflict
from buquet.testing import FakeClock, FaultyStore
from tests.support.helpers import World, raising
from tests.support.leases import write_record
from tests.support.metrics import Meter, sample


def drain(queue: Queue, handler: Callable[..., Any], task_type: str = "ok") -> None:
    worker = Worker(queue, check=False)
    worker.task(task_type)(handler)
    worker.drain()


def test_counters_follow_a_task_through_its_life(world: World) -> None:
    queue, meter = world.queue(), Meter("ok")
    task = queue.submit("ok", 1)
    drain(queue, raising(ValueError("again")))
    world.clock.advance(minutes=1)
    drain(queue, raising(RescheduleError(1)))
    world.clock.advance(minutes=1)
    drain(queue, raising(PermanentError("no")))
    queue.replay(task.id)
    drain(queue, lambda input: None)

    assert meter.changes() == {
        "submitted": 1, "claimed": 4, "retried": 1, "rescheduled": 1, "failed": 1, "replayed": 1,
        "completed": 1,
    }  # fmt: skip


def test_the_time_to_live_is_measured_from_when_a_task_is_due(world: World) -> None:
    queue = world.queue()
    before = [sample("task_ttl_seconds_sum", "slow"), sample("task_ttl_seconds_count", "slow")]

    queue.submit("slow", 1, ttl_seconds=60)
    queue.submit("slow", 1, ttl_seconds=60, delay=timedelta(hours=1))
    queue.submit("slow", 1, expires_at=world.clock.now() - timedelta(hours=1))
    queue.submit("slow", 1)

    assert sample("task_ttl_seconds_sum", "slow") - before[0] == 120
    assert sample("task_ttl_seconds_count", "slow") - before[1] == 3


def test_the_time_an_attempt_took_is_measured_from_its_claim(world: World) -> None:
    queue = world.queue()
    before = sample("task_duration_seconds_sum", "slow")
    queue.submit("slow", 1)
    world.clock.advance(seconds=100)

    drain(queue, lambda input: world.clock.advance(seconds=7), "slow")

    assert sample("task_duration_seconds_sum", "slow") - before == pytest.approx(7)


def test_near_deadline_gauge_comes_from_last_sweep(world: World) -> None:
    queue = world.queue()
    queue.submit_many([("ok", number) for number in range(3)], ttl_seconds=120)
    queue.submit("ok", 1, ttl_seconds=9999)

    world.sweeper(queue).sweep_once()
    assert sample("tasks_near_expiration", "ok") == 3
    assert sample("tasks_ready", "ok") == 4

    world.clock.advance(seconds=120)
    for _ in range(2):
        world.sweeper(queue).sweep_once()
    assert sample("tasks_near_expiration", "ok") == 0
    assert sample("tasks_ready", "ok") == 1


def test_a_sweep_says_for_how_long_the_oldest_task_has_been_due(world: World) -> None:
    queue = world.queue()
    queue.submit("ok", 1)
    world.clock.advance(minutes=10)
    queue.submit("ok", 1)

    world.sweeper(queue).sweep_once()
    waiting = sample("oldest_ready_task_seconds", "ok")
    drain(queue, lambda input: None)
    world.sweeper(queue).sweep_once()

    assert 600 <= waiting < 660
    assert sample("oldest_ready_task_seconds", "ok") == 0


def test_a_worker_that_died_is_reported_by_its_host_until_its_record_is_deleted(
    world: World,
) -> None:
    queue, lapsed = world.queue(), list[float | None]()
    write_record(queue, [])

    for minutes in (0, 2, 60, 1):
        world.clock.advance(minutes=minutes)
        world.sweeper(queue).sweep_once()
        lapsed.append(REGISTRY.get_sample_value("buquet_workers_lapsed", {"host": "h"}) or 0)

    assert lapsed == [0, 1, 1, 0]


def test_sweeper_without_the_lock_clears_its_gauges() -> None:
    world = World(FakeClock(sleeping_advances=False))
    queue, minute = world.queue(), timedelta(minutes=1)
    queue.submit("ok", 1)
    sweeper = world.sweeper(queue)
    sweeper.sweep_once()
    before = sample("tasks_ready", "ok")
    Lock(world.queue(seed=2).ledger, "sweep").try_acquire(5 * minute)

    stop = world.clock.event()
    thread = threading.Thread(target=partial(sweeper.run, stop, interval=minute), daemon=True)
    thread.start()
    world.clock.await_waiters(1)
    world.clock.advance(minutes=1)
    world.clock.await_waiters(1)
    stop.set()
    thread.join(30)

    assert (before, sample("tasks_ready", "ok")) == (1, 0)


def test_the_first_failure_of_a_type_shows_as_a_rise_from_0() -> None:
    metrics.initialize_counters(["never run"])

    labels = {"task_type": "never run"}
    assert REGISTRY.get_sample_value("buquet_tasks_failed_total", labels) == 0


def test_a_lost_race_is_counted(world: World) -> None:
    class Beaten(FaultyStore):
        """A store in which somebody else gets in between, once."""

        is_done = False

        def commit(self, change: Change) -> str | Conflict:
            if change.is_conditional and not self.is_done:
                self.is_done = True
                world.give_object(tasks[0])
            return super().commit(change)

    queue = world.queue(Beaten(world.store))
    before, meter = sample("commit_conflicts_total", "ok"), Meter("ok")
    tasks = [queue.submit("ok", 1)]

    queue.cancel(tasks[0].id)

    assert sample("commit_conflicts_total", "ok") - before == 1
    assert meter.changes() == {"submitted": 1, "cancelled": 1}


def test_a_worker_outlives_the_folder_of_its_gauges(buquet_queue, monkeypatch):
    def fail(_):
        raise FileNotFoundError

    worker = Worker(buquet_queue)
    worker.task("job")(lambda _: None)
    buquet_queue.submit("job")
    monkeypatch.setitem(metrics._seen_labels_by_gauge, metrics._RUNNING, {"job"})
    monkeypatch.setattr(metrics._RUNNING, "labels", fail)

    assert worker.run(burst=True).done["completed"] == 1
