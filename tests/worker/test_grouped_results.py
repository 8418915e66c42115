"""Results of short tasks are written together, and none waits long for others."""

import threading
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

import pytest

from buquet import Queue, TaskStatus, Worker
from buquet.core import transitions
from buquet.store import MemoryStore
from buquet.testing import FaultyStore
from buquet.worker.claim.claimed_batch import RESULT_DELAY_SECONDS
from buquet.worker.jobs import Claim, Outcome
from buquet.worker.run.run import Run
from tests.support.helpers import World, change_task, work


def batch_writes(store: FaultyStore) -> int:
    return sum(call.op == "put" and call.key.startswith("tasks/") for call in store.calls)


@pytest.mark.long
def test_a_single_thread_writes_the_results_of_short_tasks_together() -> None:
    store = FaultyStore(MemoryStore())
    queue = Queue(store)
    tasks = queue.submit_many([("ok", number) for number in range(100)])
    worker = Worker(queue, threads=1, check=False)
    worker.task("ok")(lambda input: input)
    store.calls.clear()

    worker.run(burst=True)

    assert {queue.get(task.id).status for task in tasks} == {TaskStatus.COMPLETED}
    assert batch_writes(store) < 50  # a hundred without


def test_tasks_that_take_long_are_written_one_by_one(world: World) -> None:
    world.queue().submit_many([("ok", number) for number in range(10)])
    store = FaultyStore(world.store)
    worker = Worker(world.queue(store, seed=2), threads=1, check=False)

    @worker.task("ok")
    def slow(input: int) -> int:
        world.clock.advance(seconds=3)
        return input

    work(worker)

    assert batch_writes(store) == 11


def claimed(world: World, count: int) -> tuple[Run, list[Claim]]:
    """A worker that has claimed so many short tasks of a batch; a thread has the first."""
    world.queue().submit_many([("ok", number) for number in range(count)])
    worker = world.worker(world.queue(seed=2), threads=1)
    worker._registry.usage.note_duration("ok", 0.001)
    run = worker._new_run()
    run.heartbeat.beat()
    run.poller.poll_once()
    candidate = run.dispatcher.next(block=False)
    assert candidate is not None
    run.pool.do(candidate)
    first = run.dispatcher.next(block=False)
    assert isinstance(first, Claim)
    return run, [first]


def end(run: Run, claim: Claim) -> None:
    transition = partial(transitions.complete, output="done")
    run.claims.finish(Outcome(claim, transition))


def ended(world: World) -> int:
    return sum(status is TaskStatus.COMPLETED for status in world.statuses().values())


def finish_the_next(run: Run) -> None:
    another = run.dispatcher.next(block=False)
    assert isinstance(another, Claim)
    end(run, another)


@pytest.mark.parametrize(
    "happens",
    [
        finish_the_next,
        lambda run: run.claims.flush(),
        lambda run: run.claims.refresh(),
        lambda run: run.claims.release(run.dispatcher.close()),
    ],
    ids=["the next ends", "a poll", "a heartbeat", "the worker stops"],
)
def test_buffered_result_is_included_in_the_next_write(
    world: World, happens: Callable[[Run], Any]
) -> None:
    run, [first] = claimed(world, 9)
    end(run, first)
    assert ended(world) == 0

    world.clock.advance(seconds=2 * RESULT_DELAY_SECONDS)
    happens(run)

    assert ended(world) >= 1


def test_a_worker_that_stops_writes_results_that_wait_for_tasks_which_still_run(
    world: World,
) -> None:
    run, [first] = claimed(world, 3)
    end(run, first)
    others = [run.dispatcher.next(block=False) for _ in range(2)]  # each has a thread, for long

    run.stopper.stop()

    assert None not in others
    statuses = world.statuses()
    assert statuses.pop(first.task.id) is TaskStatus.COMPLETED
    assert set(statuses.values()) == {TaskStatus.PENDING}


def test_a_result_that_is_waiting_is_not_undone_when_its_task_is_released(world: World) -> None:
    run, [first] = claimed(world, 3)
    end(run, first)

    run.claims.release([first, *run.dispatcher.close()])

    assert world.statuses()[first.task.id] is TaskStatus.COMPLETED


def test_batch_dropped_by_worker_accepts_no_more_writes(world: World) -> None:
    run, [first] = claimed(world, 1)
    [held] = run._context.batches.all()
    end(run, first)
    world.queue(seed=4).archive(first.task.id)

    assert held.begin_write() is None
    assert run._context.batches.all() == []


def test_a_limit_is_kept_also_when_claims_are_lost(world: World) -> None:
    queue = world.queue(seed=2)
    tasks = queue.submit_many([("ok", number) for number in range(4)])
    worker = Worker(queue, threads=4, check=False)
    running: list[int] = []

    @worker.task("ok", concurrency=1)
    def handle(input: int) -> None:
        running.append(worker._run.dispatcher._scheduler._rules.local_limit("ok")._claims)
        if input == 0 and len(running) == 1:
            queue.ledger.change(tasks[0].batch_id, take_back)

    def take_back(batch: Any, facts: Any) -> Any:
        return change_task(batch, tasks[0].id, facts, lambda task: transitions.recover(task, facts))

    worker._registry.usage.note_duration("ok", 0.001)
    work(worker)

    assert len(running) >= 4
    assert max(running) == 1


def test_results_of_short_tasks_that_run_side_by_side_share_a_write(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # On a busy machine, the threads may finish further apart than a result waits, or seem slow.
    for name in ("RESULT_DELAY", "MAX_RESULT_WRITE_DELAY", "PREFETCHED_WORK"):
        monkeypatch.setattr(f"buquet.worker.claim.claimed_batch.{name}_SECONDS", 10.0)
    store = FaultyStore(MemoryStore())
    queue = Queue(store)
    queue.submit_many([("ok", number) for number in range(8)])
    worker = Worker(queue, threads=8, check=False)
    together = threading.Barrier(8)
    worker.task("ok")(lambda input: together.wait(30))
    worker._registry.usage.note_duration("ok", 0.001)

    worker.run(burst=True)

    assert batch_writes(store) == 2  # claims, results


def test_a_result_is_written_in_time_when_the_others_take_long_after_all() -> None:
    queue = Queue(MemoryStore())
    short, _ = queue.submit_many([("ok", "short"), ("ok", "long")])
    worker = Worker(queue, threads=2, poll_max=timedelta(hours=1), check=False)
    worker._registry.usage.note_duration("ok", 0.001)

    @worker.task("ok")
    def handle(input: str) -> None:
        if input == "long":
            queue.wait(short.id, timeout=30)

    worker.run(burst=True)

    assert [task.status for task in queue.list()] == [TaskStatus.COMPLETED] * 2


def test_results_of_two_batches_that_begin_to_wait_in_turn_are_both_written_in_time(
    world: World,
) -> None:
    run, [first] = claimed(world, 2)
    world.queue(seed=7).submit_many([("ok", 0), ("ok", 1)])
    run.poller.poll_once()
    with run.dispatcher.scheduling() as scheduler:
        scheduler.begin_read(other := scheduler.first_batch())
    run.pool.do(other)
    second = next(each for each in run.claims.all() if each.task.batch_id == other.entry.batch_id)
    end(run, first)
    world.clock.advance(seconds=0.6 * RESULT_DELAY_SECONDS)
    end(run, second)
    assert ended(world) == 0

    for written in (1, 2):
        wait = run.poller.step().wake_at - world.clock.now().timestamp()
        assert 0 < wait < RESULT_DELAY_SECONDS
        world.clock.advance(wait + 0.001)
        run.poller.step()
        assert ended(world) == written


def test_a_result_waits_for_no_other_batch(world: World) -> None:
    run, [first] = claimed(world, 1)

    end(run, first)

    assert ended(world) == 1


def test_buffered_results_are_written_when_other_claims_are_lost(
    world: World,
) -> None:
    run, [first] = claimed(world, 2)
    end(run, first)
    second = run.dispatcher.next(block=False)
    assert isinstance(second, Claim)

    def take(batch: Any, facts: Any) -> Any:
        return change_task(
            batch, second.task.id, facts, lambda task: transitions.release(task, facts), wake=True
        )

    world.queue(seed=5).ledger.change(second.task.batch_id, take)
    end(run, second)

    assert world.statuses()[first.task.id] is TaskStatus.COMPLETED


def test_a_worker_that_stops_writes_results_beside_a_task_that_goes_on() -> None:
    queue = Queue(MemoryStore())
    worker = Worker(queue, threads=2, check=False)
    begun, gates = threading.Barrier(3), {"long": threading.Event(), "short": threading.Event()}

    @worker.task("job")
    def job(input: str) -> None:
        begun.wait(30)
        gates[input].wait(30)

    worker._registry.usage.note_duration("job", 0.001)
    _, second = queue.submit_many([("job", "long"), ("job", "short")])
    run = threading.Thread(target=worker.run)
    run.start()
    try:
        begun.wait(30)
        worker.stop()
        gates["short"].set()
        found = queue.wait(second.id, timeout=10)
    finally:
        gates["long"].set()
        run.join()

    assert found.status is TaskStatus.COMPLETED
