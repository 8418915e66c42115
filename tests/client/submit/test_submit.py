"""What `submit` acknowledges is stored, and what it does not is told apart.

These tests check guarantee 1 in docs/guarantees.md.
"""

import itertools
import threading
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest

from buquet import (
    InvalidOptions,
    InvalidPayload,
    PayloadTooLarge,
    RetryPolicy,
    StoreAccessDenied,
    StoreUnavailable,
    StoreUnclear,
    SubmitManyError,
    SubmitUnclear,
    TaskNotFound,
    TaskStatus,
)
from buquet.concurrency.fan_out import DEFAULT_THREADS
from buquet.core.payload import MAX_PAYLOAD_BYTES
from buquet.store import Conflict, Store
from buquet.testing import FaultyStore
from tests.support.helpers import World


class Breaking(FaultyStore):
    """A store in which the writes of batches fail from the `good`-th on."""

    def __init__(self, store: Store, *, good: int, error: Exception | None = None) -> None:
        super().__init__(store)
        self._good = good
        self._error = error or StoreUnavailable("503 Slow Down")
        self._writes = itertools.count(1)
        self._turn = threading.Lock()
        self._is_broken = False

    def put(
        self, key: str, body: bytes, *, if_match: str | None = None, if_absent: bool = False
    ) -> str | Conflict:
        if "_first_" in key:
            with self._turn:
                self._is_broken = next(self._writes) > self._good
                if self._is_broken:
                    raise self._error
        return self.store.put(key, body, if_match=if_match, if_absent=if_absent)


class Mute(Breaking):
    """One that takes the batches all the same, and does not say so."""

    def put(self, key: str, body: bytes, **conditions: Any) -> str | Conflict:
        try:
            return super().put(key, body, **conditions)
        except StoreUnavailable:
            self.store.put(key, body)
            raise


def pairs(count: int, task_type: str = "ok") -> Iterator[tuple[str, Any]]:
    return ((task_type, number) for number in range(count))


# --- one


def test_a_task_that_was_submitted_is_in_the_store_as_it_was_returned(world: World) -> None:
    queue = world.queue()
    policy = RetryPolicy(initial_seconds=3)

    task = queue.submit(
        "email",
        {"to": "ada", "n": [1, 2.5, None]},
        ttl_seconds=60,
        delay=timedelta(seconds=10),
        timeout_seconds=5,
        max_retries=1,
        retry_policy=policy,
        priority=7,
        max_reschedules=2,
    )

    assert world.queue(seed=2).get(task.id) == task
    assert (task.status, task.input) == (TaskStatus.PENDING, {"to": "ada", "n": [1, 2.5, None]})
    assert task.available_at == world.clock.now() + timedelta(seconds=10)
    assert task.expires_at == world.clock.now() + timedelta(seconds=70)
    assert (task.timeout_seconds, task.max_retries, task.retry_policy) == (5, 1, policy)
    assert (task.priority, task.max_reschedules) == (7, 2)
    assert task.history[0].by == "process-1"
    assert world.missing_entries() == set()


def test_a_single_task_has_the_id_of_its_batch(world: World) -> None:
    task = world.queue().submit("ok")

    assert task.id == task.batch_id
    assert [batch.id for batch in world.batches()] == [task.id]


REFUSED: list[tuple[tuple[Any, ...], dict[str, Any], type[Exception]]] = [
    (("ok", {1, 2}), {}, InvalidPayload),
    (("ok", "x" * MAX_PAYLOAD_BYTES), {}, PayloadTooLarge),
    (("not a type", 1), {}, InvalidOptions),
    ((5, 1), {}, InvalidOptions),
    (("ok", 1), {"ttl_seconds": -5}, InvalidOptions),
    (("ok", 1), {"ttl_seconds": 10**400}, InvalidOptions),
    (("ok", 1), {"expires_in": 60}, TypeError),
]


@pytest.mark.parametrize(("arguments", "options", "error"), REFUSED)
def test_rejected_submit_leaves_store_unchanged(
    world: World, arguments: tuple[Any, ...], options: dict[str, Any], error: type[Exception]
) -> None:
    with pytest.raises(error):
        world.queue().submit(*arguments, **options)
    with pytest.raises(error):
        world.queue().submit_many([("ok", 1), arguments], **options)

    assert world.store.list("") == []


@pytest.mark.parametrize("is_done", [True, False])
def test_lost_response_raises_submit_unclear_with_task_id(world: World, is_done: bool) -> None:
    store = FaultyStore(world.store)
    (store.fail_after if is_done else store.fail_before)(1, StoreUnclear("connection lost"))

    with pytest.raises(SubmitUnclear) as unclear:
        world.queue(store).submit("ok", 1)

    [task_id] = unclear.value.task_ids
    assert task_id in str(unclear.value)
    if is_done:
        assert world.queue().get(task_id).status is TaskStatus.PENDING
    else:
        with pytest.raises(TaskNotFound):
            world.queue().get(task_id)


# --- many


def test_many_tasks_come_back_in_the_order_given_and_share_batches(world: World) -> None:
    tasks = world.queue().submit_many(pairs(250), batch_size=100, ttl_seconds=60)

    assert [task.input for task in tasks] == list(range(250))
    assert len({task.id for task in tasks}) == 250
    assert sorted(len(batch.tasks) for batch in world.batches()) == [50, 100, 100]
    assert {task.expires_at for task in tasks} == {world.clock.now() + timedelta(seconds=60)}
    assert world.missing_entries() == set()


def test_mixed_types_go_into_batches_of_their_own_and_come_back_in_order(world: World) -> None:
    given = [(("ok", "email", "slow")[n % 3], n) for n in range(50)]

    tasks = world.queue().submit_many(given, batch_size=7)

    assert [(task.task_type, task.input) for task in tasks] == given
    for batch in world.batches():
        assert {task.task_type for task in batch.tasks} == {batch.task_type}
        assert len(batch.tasks) <= 7


def test_inputs_above_the_size_of_a_batch_are_split(world: World) -> None:
    tasks = world.queue().submit_many([("ok", "x" * 100_000) for _ in range(5)])

    assert [len(batch.tasks) for batch in world.batches()].count(2) == 2
    assert len(world.batches()) == 3
    assert len(tasks) == 5


def test_submitting_no_tasks_does_nothing(world: World) -> None:
    assert world.queue().submit_many([]) == []
    assert list(world.queue().submit_stream([])) == []
    assert world.store.list("") == []


def test_batch_size_beyond_task_id_range_is_rejected(world: World) -> None:
    with pytest.raises(InvalidOptions, match="batch_size"):
        world.queue().submit_many(pairs(1), batch_size=65_537)


def test_when_a_store_fails_in_the_middle_the_error_says_what_is_stored(world: World) -> None:
    store = Breaking(world.store, good=3)

    with pytest.raises(SubmitManyError) as broken:
        world.queue(store).submit_many(pairs(100), batch_size=10)

    stored = broken.value.stored
    assert isinstance(broken.value.__cause__, StoreUnavailable)
    assert (len(stored), broken.value.unclear, broken.value.total) == (30, (), 100)
    assert "Stored 30 of 100 tasks: 503" in str(broken.value)
    assert {task.id for task in stored} == set(world.statuses())
    assert [task.input for task in stored] == sorted(task.input for task in stored)


def test_stored_tasks_are_reported_in_input_order_across_types(world: World) -> None:
    given = [("rare", 0), *((("ok", n)) for n in range(1, 200)), ("rare", 200)]
    store = Breaking(world.store, good=15)

    with pytest.raises(SubmitManyError) as broken:
        world.queue(store).submit_many(given, batch_size=10)

    inputs = [task.input for task in broken.value.stored]
    assert inputs == sorted(inputs)
    assert {task.id for task in broken.value.stored} == set(world.statuses())
    assert broken.value.total == 201


def test_a_rare_type_that_is_stored_last_comes_first_if_it_was_given_first(world: World) -> None:
    given = [("rare", 0), *((("ok", n)) for n in range(1, 200))]

    tasks = world.queue().submit_many(given, batch_size=10)

    assert [task.input for task in tasks] == list(range(200))


def test_submit_many_error_separates_stored_from_unclear_tasks(world: World) -> None:
    store = Mute(world.store, good=2, error=StoreUnclear("connection lost"))

    with pytest.raises(SubmitManyError) as broken:
        world.queue(store).submit_many(pairs(50), batch_size=10)

    assert len(broken.value.stored) == 20
    known = {task.id for task in broken.value.stored} | set(broken.value.unclear)
    assert known == set(world.statuses())
    assert "may or may not be" in str(broken.value)


def test_store_refusal_is_chained_as_the_error_cause(world: World) -> None:
    store = Breaking(world.store, good=0, error=StoreAccessDenied("403"))

    with pytest.raises(SubmitManyError) as broken:
        world.queue(store).submit_many(pairs(3))

    assert isinstance(broken.value.__cause__, StoreAccessDenied)
    assert broken.value.stored == ()
    assert world.batches() == []


@pytest.mark.parametrize("threads", [0, 2])
def test_where_no_more_threads_can_be_started_the_caller_stores_the_tasks(
    world: World, monkeypatch: pytest.MonkeyPatch, threads: int
) -> None:
    start, left = threading.Thread.start, iter(range(threads))

    def start_if_there_is_room(thread: threading.Thread) -> None:
        if next(left, None) is None:
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_if_there_is_room)

    tasks = world.queue().submit_many(pairs(100), batch_size=10)

    assert len(tasks) == 100
    assert {task.id for task in tasks} == set(world.statuses())


def test_source_error_during_validation_stores_nothing(world: World) -> None:
    def source() -> Iterator[tuple[str, Any]]:
        yield from pairs(500)
        raise OSError("the file ends here")

    with pytest.raises(OSError, match="ends here"):
        world.queue().submit_many(source(), batch_size=10)

    assert world.store.list("") == []


# --- a stream


@pytest.mark.long
def test_a_long_stream_is_held_a_few_batches_at_a_time(world: World) -> None:
    total, size, pulled, given, ahead = 2000, 10, 0, 0, 0

    def source() -> Iterator[tuple[str, Any]]:
        nonlocal pulled
        for number in range(total):
            pulled = number + 1
            yield "ok", number

    for task in world.queue().submit_stream(source(), batch_size=size):
        assert task.input == given
        given += 1
        ahead = max(ahead, pulled - given)

    assert given == total
    assert ahead <= (2 * DEFAULT_THREADS + 1) * size
    assert len(world.ready()) == total // size


def test_a_stream_pulls_nothing_before_it_is_iterated_over(world: World) -> None:
    pulled: list[int] = []
    source = (("ok", pulled.append(n)) for n in range(10))  # type: ignore[func-returns-value]

    stream = world.queue().submit_stream(source)

    assert pulled == []
    assert world.store.list("") == []
    assert len(list(stream)) == 10


def test_a_stream_refuses_wrong_options_at_once(world: World) -> None:
    with pytest.raises(TypeError, match="expires_in"):
        world.queue().submit_stream(pairs(1), expires_in=5)  # type: ignore[call-arg]
    with pytest.raises(InvalidOptions, match="ttl"):
        world.queue().submit_stream(pairs(1), ttl_seconds=-1)
    with pytest.raises(InvalidOptions, match="batch_size"):
        world.queue().submit_stream(pairs(1), batch_size=0)


def test_streamed_task_is_stored_before_it_is_yielded(world: World) -> None:
    queue = world.queue()

    for task in queue.submit_stream(pairs(40), batch_size=5):
        assert queue.get(task.id) == task


def test_stream_stores_and_yields_tasks_before_an_invalid_one(world: World) -> None:
    source = itertools.chain(pairs(25), [("ok", {1})], pairs(25))
    given = []

    with pytest.raises(InvalidPayload, match=r"tasks\[25\]"):
        given.extend(task.input for task in world.queue().submit_stream(source, batch_size=10))

    assert given == list(range(25))
    assert len(world.statuses()) == 25


def test_stream_yields_earlier_tasks_before_source_error(world: World) -> None:
    def source() -> Iterator[tuple[str, Any]]:
        yield from pairs(12)
        raise OSError("the line is dead")

    given = []
    with pytest.raises(OSError, match="line is dead"):
        given.extend(task.input for task in world.queue().submit_stream(source(), batch_size=5))

    assert given == list(range(12))


def test_a_stream_whose_store_fails_has_yielded_or_reports_all_stored_tasks(
    world: World,
) -> None:
    store = Breaking(world.store, good=30)
    given = []

    with pytest.raises(SubmitManyError) as broken:
        given.extend(world.queue(store).submit_stream(pairs(1000), batch_size=10))

    assert len(given) + len(broken.value.stored) == 300
    assert {task.id for task in (*given, *broken.value.stored)} == set(world.statuses())


def test_abandoned_stream_leaks_no_thread(world: World) -> None:
    earlier_threads = set(threading.enumerate())
    stream = world.queue().submit_stream(pairs(1000), batch_size=10)
    first = next(stream)
    stream.close()  # type: ignore[attr-defined]

    assert first.input == 0
    new_threads = set(threading.enumerate()) - earlier_threads
    assert world.missing_entries() == set()
    for thread in new_threads:
        if "buquet-submit" in thread.name:
            thread.join(30)  # it has delivered its last result, but may not have exited yet
            assert not thread.is_alive()
