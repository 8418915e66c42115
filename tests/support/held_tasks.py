"""Step a worker's heartbeat by hand while it holds claimed tasks."""

import random
from datetime import timedelta
from typing import Any

from buquet import Queue, Worker
from buquet.core.index import PARK_AFTER_RUNNING_FOR
from buquet.core.keys import minute_of
from buquet.core.model import Batch, Task
from buquet.testing import FaultyStore
from buquet.worker.run.run import Run
from tests.support.helpers import World

BEAT = timedelta(seconds=20)


def hold(queue: Queue, tasks: int = 1, **settings: Any) -> Run:
    """A worker that has claimed so many tasks of a batch and runs none of them yet."""
    worker = Worker(queue, check=False, **settings)
    worker.task("job")(lambda input: input)
    if tasks > 1:
        worker._registry.usage.note_duration("job", 0.001)  # so that it prefetches
    run = worker._new_run()
    run.heartbeat.beat()
    look_into_next(run)
    assert len(run.claims.all()) == tasks
    return run


def look_into_next(run: Run) -> None:
    """Poll, and look into the first batch that was found."""
    run.poller.poll_once()
    waiting = run.dispatcher._scheduler._in_flight.waiting
    claimed = waiting.copy()
    waiting.clear()
    candidate = run.dispatcher.next(block=False)
    assert candidate is not None
    run.pool.do(candidate)
    waiting.extendleft(reversed(claimed))


def live(world: World, run: Run, span: timedelta) -> None:
    """Let time pass for a worker that has nothing to do but its heartbeats."""
    for _ in range(span // BEAT):
        world.clock.advance(seconds=BEAT.total_seconds())
        run.heartbeat.beat()
        run.claims.refresh()


def submit(world: World, tasks: int, **options: Any) -> list[Task]:
    # Each queue draws its ids from a seed: two of the same seed would draw the same.
    queue = world.queue(seed=random.getrandbits(32))
    return queue.submit_many([("job", each) for each in range(tasks)], **options)


def only_batch(world: World) -> Batch:
    (batch,) = world.batches()
    assert world.missing_entries() == set()
    return batch


def is_ahead(world: World) -> bool:
    return only_batch(world).due > minute_of(world.clock.now())


def parked(world: World, tasks: int = 1, **options: Any) -> tuple[Run, FaultyStore]:
    """A worker whose long work has just been parked, and its store."""
    submit(world, tasks, **options)
    store = FaultyStore(world.store)
    run = hold(world.queue(store, seed=2), tasks)
    live(world, run, PARK_AFTER_RUNNING_FOR)
    assert is_ahead(world)
    return run, store
