"""Inputs and outputs above 64 KiB are stored apart from their batch."""

from datetime import timedelta
from typing import Any

import pytest

from buquet import (
    DamagedObject,
    Queue,
    StoreUnavailable,
    StoreUnclear,
    TaskNotFound,
    TaskStatus,
    UniqueConflict,
)
from buquet.core import codec
from buquet.core.keys import PAYLOADS
from buquet.ledger.payloads import MAX_INLINE_BYTES
from buquet.store import Conflict, Stored
from buquet.testing import FakeClock, FaultyStore
from tests.support.helpers import World

BIG = {"text": "é" * MAX_INLINE_BYTES, "list": [1, None, 2.5]}


def stored(world: World) -> list[str]:
    """The keys of all payloads that are stored apart."""
    return [each.key for each in world.store.list(PAYLOADS)]


@pytest.mark.parametrize(
    "value", [BIG, "x" * MAX_INLINE_BYTES, ["x"] * MAX_INLINE_BYTES], ids=["object", "text", "list"]
)
def test_a_large_input_comes_back_and_reaches_the_handler(value: Any) -> None:
    world = World()
    queue, worker = world.queue(), world.worker()

    task = queue.submit("ok", value)
    worker.drain()

    found = queue.get(task.id)
    assert task.input == found.input == found.output == value
    assert queue.wait(task.id) == found


def test_a_batch_stays_small_whatever_its_tasks_hold() -> None:
    world = World()
    world.queue().submit_many([("ok", BIG), ("ok", "small"), ("ok", BIG)])
    world.worker().drain()

    assert all(len(codec.encode_batch(batch)) < MAX_INLINE_BYTES for batch in world.batches())
    assert len(stored(world)) == 4


def test_a_payload_of_64_kib_is_stored_with_its_batch_and_a_larger_one_apart() -> None:
    world = World()
    quotes = 2

    world.queue().submit("ok", "x" * (MAX_INLINE_BYTES - quotes))
    assert stored(world) == []

    world.queue().submit("ok", "x" * (MAX_INLINE_BYTES - quotes + 1))
    assert len(stored(world)) == 1


def test_a_unique_submit_returns_the_task_it_finds_with_its_large_input() -> None:
    queue = World().queue()
    first = queue.submit("ok", BIG, unique=True)

    found = queue.submit("ok", BIG, unique=True)

    assert found.is_duplicate
    assert found.input == first.input == BIG


def test_resubmitting_takes_a_large_input_along() -> None:
    world = World()
    queue = world.queue()
    old = queue.submit("ok", BIG)
    queue.cancel(old.id)

    one = queue.resubmit(old.id)
    many = queue.resubmit_many([old.id]).changed

    assert [queue.get(task.id).input for task in (one, *many)] == [BIG, BIG]


def test_a_replayed_task_still_has_its_large_input() -> None:
    world = World()
    queue = world.queue()
    task = queue.submit("ok", BIG)
    queue.cancel(task.id)

    queue.replay(task.id)
    world.worker().drain()

    assert queue.get(task.id).output == BIG


def test_a_unique_submit_compares_and_replaces_large_inputs() -> None:
    queue = World().queue()
    first = queue.submit("ok", BIG, unique="key")

    assert queue.submit("ok", dict(reversed(BIG.items())), unique="key").id == first.id
    with pytest.raises(UniqueConflict):
        queue.submit("ok", {**BIG, "other": 1}, unique="key")
    queue.submit("ok", "small", unique="key", on_conflict="replace")
    assert queue.get(first.id).input == "small"
    queue.submit("ok", BIG, unique="key", on_conflict="replace")
    assert queue.get(first.id).input == BIG


@pytest.mark.parametrize("damage", [None, b'"other"', b"\xff"], ids=["gone", "other", "no text"])
def test_altered_payload_is_reported(damage: bytes | None) -> None:
    world = World()
    queue = world.queue()
    task = queue.submit("ok", BIG)
    (key,) = stored(world)
    world.store.delete([key])
    if damage is not None:
        world.store.put(key, damage)

    with pytest.raises(DamagedObject, match=task.id):
        queue.get(task.id)
    assert queue.history(task.id)[0].event == "created"
    queue.cancel(task.id)
    assert isinstance(queue.resubmit_many([task.id]).errors[task.id], DamagedObject)


def test_a_large_task_that_is_pruned_while_it_is_read_is_not_found() -> None:
    """Its batch is read before, and its payload after."""
    world = World()
    task = world.queue().submit("ok", BIG)
    world.worker().drain()
    world.clock.advance(days=3)

    class Pruned(FaultyStore):
        def get(self, key: str, *, unless: str | None = None) -> Stored | None:
            if key.startswith(PAYLOADS):
                world.queue().prune(older_than=timedelta(days=1))
            return super().get(key, unless=unless)

    for read in (Queue.get, Queue.wait, Queue.resubmit):
        with pytest.raises(TaskNotFound):
            read(Queue(Pruned(world.store)), task.id)


def test_a_task_whose_input_is_gone_fails_and_says_so() -> None:
    world = World()
    queue = world.queue()
    task = queue.submit("ok", BIG, max_retries=0)
    world.store.delete(stored(world))

    world.worker().drain()

    (found,) = queue.list("failed")
    assert f"the input of task {task.id} is gone" in (found.last_error or "")


class SlowStore(FaultyStore):
    """A store that takes a minute to return a large payload."""

    def get(self, key: str, *, unless: str | None = None) -> Stored | None:
        if key.startswith(PAYLOADS):
            assert isinstance(self.clock, FakeClock)
            self.clock.advance(minutes=1)
        return super().get(key, unless=unless)


def test_a_store_that_is_unavailable_while_a_large_input_is_read_uses_up_no_attempt() -> None:
    world = World()
    queue = world.queue()
    task = queue.submit("ok", BIG, max_retries=0)

    class Away(FaultyStore):
        def get(self, key: str, *, unless: str | None = None) -> Stored | None:
            if key.startswith(PAYLOADS):
                raise StoreUnavailable("The store is away.")
            return super().get(key, unless=unless)

    report = world.worker(world.queue(Away(world.store), seed=2)).drain()
    assert (report.left, queue.get(task.id).status) == (1, TaskStatus.PENDING)

    world.clock.advance(seconds=5)
    world.worker().drain()
    assert (queue.get(task.id).output, queue.get(task.id).attempt) == (BIG, 1)


def test_a_task_does_not_start_if_its_deadline_passes_while_its_large_input_is_read() -> None:
    world = World()
    task = world.queue().submit("ok", BIG, ttl_seconds=30)

    world.worker(world.queue(SlowStore(world.store), seed=2)).drain()

    assert world.runs == []
    assert world.queue().get(task.id).status is TaskStatus.EXPIRED


def test_a_task_is_not_stored_unless_its_large_input_is() -> None:
    world = World()
    store = FaultyStore(world.store)
    store.fail_after(1, StoreUnclear("no answer"))

    with pytest.raises(StoreUnavailable, match="large payload") as raised:
        Queue(store).submit("ok", BIG)

    assert not isinstance(raised.value, StoreUnclear)
    assert world.batches() == []


class RefusingOnce(FaultyStore):
    """A store that does not take the first large payload."""

    has_refused = False

    def put(self, key: str, body: bytes, **condition: Any) -> str | Conflict:
        if key.startswith(PAYLOADS) and not self.has_refused:
            self.has_refused = True
            raise StoreUnavailable("busy")
        return super().put(key, body, **condition)


def test_a_large_output_that_could_not_be_stored_is_stored_apart_the_next_time() -> None:
    world = World()
    task = world.queue().submit("big", max_retries=0)
    store = RefusingOnce(world.store)
    worker = world.worker(Queue(store))
    worker.task("big")(lambda input: BIG)

    worker.drain()

    assert store.has_refused
    assert world.queue().get(task.id).output == BIG
    assert all(len(codec.encode_batch(batch)) < MAX_INLINE_BYTES for batch in world.batches())
