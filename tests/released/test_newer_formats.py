"""What a later release may store is either ignored or left alone."""

import pytest

from buquet import DamagedObject
from tests.support.helpers import World


def test_a_batch_that_requires_an_unknown_feature_is_left_alone():
    world = World()
    task = world.queue().submit("ok", ttl_seconds=5)
    key = world.place_of(task)
    body = world.store.get(key).body.replace(b'"requires":[', b'"requires":["time-travel",')
    world.store.put(key, body)

    world.worker().drain()
    world.clock.advance(days=2)
    world.sweeper().sweep_once(full=True)

    assert world.runs == []
    assert world.store.get(key).body == body
    with pytest.raises(DamagedObject, match=r"newer version.*time-travel"):
        world.queue().get(task.id)


def test_optional_fields_of_a_key_do_not_keep_a_task_from_running():
    world = World()
    task = world.queue().submit("ok")
    key = world.place_of(task)
    body = world.store.get(key).body.replace(b'"requires"', b'"labels":",f=a_b","requires"')
    world.store.delete([key])
    world.store.put(f"{key},f=a_b", body)

    world.worker().drain()

    assert world.runs == [task.id]
    assert world.ready() == []
