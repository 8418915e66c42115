"""Headers that travel with tasks, and the middleware that adds them."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

from buquet import InvalidOptions, Queue, Submission, TaskContext
from buquet.core import codec
from buquet.core.keys import batch_key
from tests.support.helpers import World


@pytest.fixture
def queue(world: World) -> Queue:
    """A queue whose submits say in which language they were made."""
    queue = world.queue()

    @queue.middleware
    def with_language(submission: Submission) -> Iterator[None]:
        submission.headers["language"] = "de"
        yield

    return queue


def test_worker_middleware_sees_headers_from_submit_middleware(world: World, queue: Queue) -> None:
    seen: list[Any] = []
    worker = world.worker(queue)

    @worker.middleware
    def note(context: TaskContext) -> Iterator[None]:
        seen.append(dict(context.task.headers))
        yield

    queue.submit("ok", headers={"tenant": "7"})
    worker.drain()

    assert seen == [{"tenant": "7", "language": "de"}]


def test_every_way_to_submit_adds_the_headers(queue: Queue) -> None:
    own = ("ok", 2, {"headers": {"tenant": "7"}})
    submitted = [
        queue.submit("ok", unique="key"),
        *queue.submit_many([("ok", 1), own]),
        *queue.submit_stream([("ok", 3)]),
    ]
    with queue.batching():
        submitted.append(queue.submit("ok"))
    queue.cancel_many([task.id for task in submitted])
    submitted += [queue.resubmit(submitted[0].id)]
    submitted += queue.resubmit_many([submitted[2].id]).changed

    read = [dict(queue.get(task.id).headers) for task in submitted]
    with_own = {"tenant": "7", "language": "de"}
    alone = {"language": "de"}
    assert read == [alone, alone, with_own, alone, alone, alone, with_own]


def test_a_middleware_sees_the_tasks_once_they_are_stored(world: World) -> None:
    queue, seen = world.queue(), list[Any]()

    @queue.middleware
    def note(submission: Submission) -> Iterator[None]:
        before = len(submission.tasks)
        yield
        seen.append((submission.task_type, before, [task.input for task in submission.tasks]))

    queue.submit("ok", 1)
    queue.submit_many([("ok", 2), ("email", 3)])

    assert seen == [("ok", 0, [1]), (None, 0, [2, 3])]


def test_middleware_cannot_suppress_a_failed_submit(world: World) -> None:
    queue = world.queue()
    queue.middleware(lambda _: suppress(Exception))

    with pytest.raises(InvalidOptions, match="ttl"):
        queue.submit("ok", ttl=-1)


@pytest.mark.parametrize(
    "headers", [{"a": 1}, {1: "a"}, "a", {"a": "b" * 16_384}], ids=["value", "name", "text", "long"]
)
def test_non_string_or_oversized_headers_are_rejected(queue: Queue, headers: Any) -> None:
    with pytest.raises(InvalidOptions, match="headers"):
        queue.submit("ok", headers=headers)


def test_a_task_without_headers_is_stored_as_before(world: World) -> None:
    task = world.queue().submit("ok")
    world.give_object(task)
    stored = world.store.get(batch_key(task.batch_id))

    assert stored is not None
    assert "headers" not in codec.loads(stored.body)["tasks"][0]
