"""A copy's target is usable after each write: no task lacks a dependency or starts out of turn."""

from contextlib import suppress
from itertools import count

import pytest

from buquet.client.copy import passes
from buquet.core import keys, sequences
from buquet.store import walk
from buquet.testing import Crash, FaultyStore
from tests.support.helpers import World
from tests.support.order_keys import append, unfinished


@pytest.fixture(autouse=True)
def _one_thread_and_small_batches(monkeypatch):
    monkeypatch.setattr(passes, "REMOTE_THREADS", 1)
    monkeypatch.setattr(sequences, "MAX_TASKS_PER_BATCH", 1)


def lose(world):
    world.store.delete([each.key for each in walk(world.store, "")])
    world.clock.advance(days=2)


@pytest.mark.parametrize("links", [("a", None, "a"), ("a", "b", "a", "b"), ("a", None, "a", None)])
@pytest.mark.parametrize("delay", [0, 600])  # decides which batch the copy meets first
def test_a_killed_copy_has_each_dependency_if_batches_depend_on_each_other(world, links, delay):
    """A unique key's tasks share a batch, so tasks in a chain can lead back to it."""
    queue, task = world.queue(), None
    for place, key in enumerate(links):
        if place == len(links) - 2:
            world.finish_all()
        options = {"unique": key} if key else {"delay": delay}
        task = queue.submit("ok", depends_on=task or (), **options)
        world.clock.advance(seconds=1)
    assert len(world.statuses()) == len(links)

    for requests in count(1):
        target, report = World(world.clock), None
        store = FaultyStore(target.store)
        store.die_after(requests)
        with suppress(Crash):
            report = queue.copy_to(target.queue(store))
        needed = {each for task in target.queue().list("pending") for each in task.depends_on}
        assert needed <= target.statuses().keys()
        assert target.missing_entries() == set()
        last = report or queue.copy_to(target.queue(seed=2))
        assert last.newer + last.conflicts + last.errors == []
        assert sorted(target.batches(), key=repr) == sorted(world.batches(), key=repr)
        if report:
            break


def test_a_new_sequence_does_not_overtake_a_lost_one_behind_a_cancelled_batch(world):
    backup = World(world.clock)
    ids = append(world.queue(), 4)
    world.queue().cancel(ids[1])
    world.queue().copy_to(backup.queue())
    stale = backup.store.get(keys.batch_key(keys.batch_id_of_task(ids[1])))
    world.queue().cancel(ids[0])
    world.sweeper().sweep_once()
    world.queue().copy_to(backup.queue())
    # The cancelled batch still waits if the copy read it before its own turn had come.
    backup.store.put(keys.batch_key(keys.batch_id_of_task(ids[1])), stale.body)
    lose(world)
    append(world.queue(seed=2), 1, 100)

    report = world.queue().copy_to(backup.queue())

    assert list(report.left_out) == ["key"]
    assert unfinished(backup) == [2, 3]


def test_a_waiting_batch_stays_out_if_the_finished_one_before_it_does(world):
    backup = World(world.clock)
    append(world.queue(), 1, 100)
    world.queue().copy_to(backup.queue())
    lose(world)
    ids = append(world.queue(seed=2), 3)
    waiting_key = keys.batch_key(keys.batch_id_of_task(ids[2]))
    waiting = world.store.get(waiting_key)
    world.queue().cancel(ids[0])
    world.queue().cancel(ids[1])
    world.sweeper().sweep_once()
    # The copy reads a batch before its predecessor, which may finish between the two reads.
    world.store.put(waiting_key, waiting.body)

    report = world.queue().copy_to(backup.queue())

    assert report.left_out == {"key": [ids[2]]}
    assert unfinished(backup) == [100]
