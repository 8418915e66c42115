"""Whatever dies at whatever call, no acknowledged task is lost or ends twice.

These tests check guarantees 1, 2 and 4 in docs/guarantees.md.
"""

from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta

import pytest

from buquet import (
    SubmitManyError,
    TaskStatus,
)
from buquet.core.model import Task
from buquet.testing import Crash, FaultyStore
from tests.protocol.scenes import (
    SCENES,
    Scene,
    lost_tasks,
)
from tests.support.helpers import CRASH_POINTS, World


def perform(scene: Scene, fault: Callable[[FaultyStore], None]) -> tuple[FaultyStore, list[Task]]:
    """Play a scene on a store with a fault; return the tasks that were acknowledged."""
    tasks = scene.prepare(scene.world, scene.world.queue(seed=3))
    store = FaultyStore(scene.world.store)
    fault(store)
    with suppress(Crash, SubmitManyError):
        tasks = tasks + (scene.act(scene.world, scene.world.queue(store, seed=4), tasks) or [])
    return store, tasks


def points(make: Callable[[], Scene]) -> list[Callable[[FaultyStore], None]]:
    """All the ways in which the process can die in a scene."""
    store, _ = perform(make(), lambda store: None)
    calls = range(1, len(store.calls) + 1)
    assert calls
    return [
        die
        for n in calls
        for die in (lambda store, n=n: store.die_before(n), lambda store, n=n: store.die_after(n))
    ]


@pytest.mark.long
@pytest.mark.parametrize("act", SCENES)
def test_dying_at_any_call_loses_no_task_ends_none_twice_and_leaves_no_stray_entry(
    act: str, record_property: Callable[[str, object], None]
) -> None:
    ways, seen = points(SCENES[act]), set()
    for die in ways:
        scene = SCENES[act]()
        store, tasks = perform(scene, die)
        world = scene.world

        assert store.is_dead
        if (left := (world.state(), len(tasks))) in seen:  # no write since an earlier point
            continue
        seen.add(left)
        assert world.missing_entries() == set()

        world.finish_all()

        statuses = world.statuses()
        assert all(statuses[task.id].is_final for task in tasks), act
        assert all(status.is_final for status in statuses.values()), act
        assert world.missing_entries() == set()
        for batch in world.batches():
            for task in batch.tasks:
                ended = [each for each in task.history if each.event in ENDS]
                replays = [each for each in task.history if each.event == "replayed"]
                assert len(ended) == len(replays) + 1

        world.clock.advance(hours=2)
        world.sweeper().sweep_once(full=True)

        assert world.ready() == []
        assert world.missing_entries() == set()
    record_property(CRASH_POINTS, (act, len(ways)))


ENDS = {"completed", "failed", "expired", "cancelled"}


def test_lost_worker_scenario_has_running_tasks_with_expired_leases() -> None:
    world = World()
    tasks = lost_tasks(world, world.queue())

    assert {world.statuses()[task.id] for task in tasks} >= {TaskStatus.RUNNING}
    assert all(
        task.is_lease_expired_at(world.clock.now())
        for batch in world.batches()
        for task in batch.tasks
        if task.status is TaskStatus.RUNNING
    )
    assert world.clock.now() - world.batches()[0].tasks[0].created_at >= timedelta(minutes=5)


def test_park_scenario_parks_batch_twice_and_unparks_it() -> None:
    scene = SCENES["park"]()

    _, tasks = perform(scene, lambda store: None)

    (batch,) = scene.world.batches()
    moves = (
        4  # parked, once more, back for the retry, and to its minute when it is all that is left
    )
    assert batch.generation == moves
    assert [task.attempt for task in batch.tasks] == [2, 1, 1]
    assert {task.id for task in batch.tasks} == {task.id for task in tasks}
