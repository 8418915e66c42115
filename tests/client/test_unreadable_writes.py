"""Nothing is stored that can't be read again, whatever a caller or a handler hands over.

These tests check guarantees 1 and 8 in docs/guarantees.md.
"""

from typing import Any

import pytest

from buquet import ConfigurationError, InvalidOptions, Queue, RetryPolicy, TaskStatus
from tests.support.helpers import World


@pytest.mark.parametrize("by", [123, b"me", ("a", "b")])
def test_non_string_name_is_rejected_before_anything_is_stored(world: World, by: Any) -> None:
    queue = Queue(world.store, by=by)

    with pytest.raises(InvalidOptions, match="by must be a string"):
        queue.submit("ok")

    assert world.batches() == []


@pytest.mark.parametrize("act", ["cancel", "mark_expired", "archive", "replay"])
def test_action_with_non_string_actor_name_changes_nothing(world: World, act: str) -> None:
    queue = world.queue()
    task = queue.submit("ok")
    by: Any = 123

    with pytest.raises(InvalidOptions, match="by must be a string, not 123"):
        getattr(queue, act)(task.id, by=by)

    assert queue.get(task.id) == task


def test_retry_factor_too_large_for_float_is_rejected() -> None:
    with pytest.raises(ConfigurationError, match="factor"):
        RetryPolicy(factor=10**400)


def test_handler_mutation_of_context_input_is_not_stored(
    world: World,
) -> None:
    queue = world.queue()
    worker = world.worker(queue)

    @worker.task("grabs")
    def _(input: Any, context: Any) -> None:
        context.task.input["seen"] = {1, 2}  # and that is not even JSON

    task = queue.submit("grabs", {"a": [1]})
    worker.drain()

    ended = queue.get(task.id)
    assert (ended.status, ended.input) == (TaskStatus.COMPLETED, {"a": [1]})
