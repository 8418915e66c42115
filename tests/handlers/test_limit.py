"""Declaring a `Limit`, and its keys. `tests/fleet` has its behaviour among several workers."""

from datetime import timedelta
from uuid import UUID

import pytest

from buquet import ConfigurationError, InvalidOptions, Limit, Queue, Registry, Worker, connect
from buquet.core import keys
from buquet.testing import FakeClock
from tests.support.helpers import World, without_moto


@pytest.mark.parametrize(
    ("name", "terms", "message"),
    [
        ("api", {}, "limits nothing"),
        ("", {"rate": "1/s"}, "name"),
        ("api", {"concurrency": 0}, "concurrency"),
        ("api", {"concurrency": True}, "concurrency"),
        ("api", {"rate": 25}, "not a rate"),
        ("api", {"rate": "1/s", "per": 60}, "per must be"),
        ("api", {"rate": "1/s", "per": "custmer"}, "Its arguments: customer"),
        ("api", {"rate": "1/s", "per": lambda user: user}, "'user'"),
    ],
)
def test_a_bad_limit_is_refused_where_it_is_declared(name, terms, message):
    with pytest.raises(InvalidOptions, match=message):
        Registry().task("sync", limit=Limit(name, **terms))(lambda customer: None)


def test_one_name_has_one_definition():
    worker = World().worker()
    worker.task("one", limit=Limit("api", rate="1/s"))(str)

    with pytest.raises(ConfigurationError, match="differently"):
        worker.task("two", limit=Limit("api", rate="2/s"))(str)


@pytest.mark.parametrize("input", [None, {}, {"customer": {"id": 1}}])
def test_a_task_without_a_key_is_refused(input):
    world = World()
    worker = world.worker()
    worker.task("sync", limit=Limit("sync", concurrency=1, per="customer"))(str)

    with pytest.raises(InvalidOptions, match="Limit 'sync'"):
        worker.queue.submit("sync", input)
    assert world.ready() == []


def test_a_value_has_one_key_however_it_is_given():
    world, tasks, one = World(), Registry(), UUID(int=1)
    tasks.bind(world.queue())

    @tasks.task("typed", limit=Limit("sync", concurrency=1, per="customer"))
    def typed(customer: UUID = one): ...

    @tasks.task("nested", limit=Limit("sync", concurrency=1, per=lambda order: order["by"]))
    def nested(order, note): ...

    typed.submit()
    typed.submit(one)
    nested.submit({"by": str(one)}, "note")
    assert len({keys.parse_entry(key).limit for key in world.ready()}) == 1
    typed.submit(UUID(int=2))
    assert len({keys.parse_entry(key).limit for key in world.ready()}) == 2


@without_moto
def test_drain_runs_what_a_limit_allows_on_every_store(store):
    worker = Worker(queue := Queue(store), check=False)
    worker.task("fast", limit=Limit("fast", concurrency=1, rate="20/s"))(str)
    worker.task("slow", limit=Limit("slow", rate="1/h"))(str)
    queue.submit_many([(name, n) for name in ("fast", "slow") for n in range(4)])

    report = worker.drain()

    assert (report.done["completed"], report.left) == (5, 3)


def test_immediate_mode_spaces_starts():
    worker = Worker(queue := connect("memory:", immediate=True, clock=FakeClock()))
    worker.task("call", limit=Limit("api", rate="1/s"))(str)

    first, _, third = (queue.submit("call") for _ in range(3))

    assert (third.started_at - first.started_at).total_seconds() == pytest.approx(2, abs=0.01)


def test_a_new_rate_applies_at_once_and_prune_removes_an_idle_limit():
    world = World()
    for rate in ("1/d", "1/s"):
        worker = world.worker()
        worker.task("call", limit=Limit("api", concurrency=1, rate=rate))(world.run)
        worker.queue.submit("call")
        worker.drain()
    assert len(world.runs) == 2
    assert world.store.list(keys.LIMITS)

    world.clock.advance(days=2)
    world.queue().prune(older_than=timedelta(days=1))

    assert [each.key for each in world.store.list("")] == [keys.DOORBELL]
