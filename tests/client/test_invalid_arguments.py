"""Wrong arguments are refused in words, and make nobody wait for ever."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from buquet import (
    BuquetError,
    ConfigurationError,
    InvalidOptions,
    Queue,
    Registry,
    WaitTimeout,
    Worker,
    connect,
)
from buquet.testing.clock import START


@pytest.mark.parametrize("limit", [-1, 1.5, True, "5", 10**30])
def test_invalid_limit_is_rejected(queue: Queue, limit: Any) -> None:
    with pytest.raises(InvalidOptions, match="limit must be an integer"):
        queue.list(limit=limit)


@pytest.mark.parametrize("timeout", [float("nan"), "5", 10**400])
def test_timeout_that_is_not_a_duration_is_rejected(queue: Queue, timeout: Any) -> None:
    task = queue.submit("ok")

    with pytest.raises(InvalidOptions, match="timeout must be a number of seconds"):
        queue.wait(task.id, timeout=timeout)


@pytest.mark.parametrize("timeout", [-1, -1e300, float("-inf")])
def test_negative_timeout_expires_immediately(queue: Queue, timeout: float) -> None:
    task = queue.submit("ok")

    with pytest.raises(WaitTimeout):
        queue.wait(task.id, timeout=timeout)


WEEK = timedelta(days=7)
LATER = START + WEEK

tasks = Registry()


@tasks.task("add")
def add(a: int, b: int = 1) -> int:
    return a + b


@pytest.mark.parametrize(
    ("act", "told"),
    [
        (lambda queue: queue.submit(add, {"a": 1}), "add is not the name.*add.submit"),
        (lambda queue: add.submit_many([1]), r'int, but add takes.*by name: {"a": …, "b": …}'),
        (lambda queue: queue.get(queue.submit("ok")), "Pass a task id, such as task.id"),
        (lambda queue: queue.get(5), "not a value of type int"),
        (lambda queue: queue.cancel(queue.submit("ok").id, reason=[5]), "reason must be a string"),
        (lambda queue: queue.cancel_many([queue.submit("ok").id], reason={5}), "reason must be"),
        (lambda queue: queue.wait(queue.submit("ok")), "Pass a task id, such as task.id"),
        (
            lambda queue: queue.cancel_many([queue.submit("ok")]),
            "Pass a task id, such as task.id",
        ),
        (
            lambda queue: queue.replay_many(queue.submit("ok")),
            "Pass a task id, such as task.id",
        ),
        (lambda queue: queue.cancel_many(limit=3), "A limit alone is not enough"),
        (lambda queue: queue.replay_many(state="failed"), "Valid options: .*limit.*status.*ttl"),
        (lambda queue: queue.submit({"a": 1}, "ok"), "{'a': 1} is not a task type"),
        (lambda queue: queue.submit_many([("ok", 1), ("ok", 2, {"ttl": ""})]), r"^tasks\[1\]: ttl"),
        (
            lambda queue: queue.submit("ok", idempotency_key=True),
            "idempotency_key must be a string",
        ),
        (lambda queue: queue.list(5), "Unknown status 5"),
        (lambda queue: queue.list(task_type=""), "task_type is empty"),
        (lambda queue: queue.list(since=LATER, until=START), "is after until"),
        (lambda queue: queue.prune(older_than=WEEK, status="pending"), "finished can be pruned"),
        (lambda queue: Queue("memory:"), r"write connect\('memory:'\)"),
        (lambda queue: queue.submit("ok", ttl_seconds=-3), "must not be negative, but is -3 s"),
        (lambda queue: queue.prune(older_than=timedelta(hours=1)), "at least a day, not 1h"),
        (lambda queue: Worker(tasks, queue), r"Worker\(queue, tasks\), not \(Registry, Queue\)"),
        (lambda queue: Worker(queue, [tasks]), r"Worker\(queue, tasks\), not \(Queue, list\)"),
    ],
)
def test_common_mistake_gets_a_suggested_fix(
    queue: Queue, act: Callable[[Queue], Any], told: str
) -> None:
    with pytest.raises((BuquetError, TypeError), match=told):
        act(queue)


@pytest.mark.parametrize("option", ["unique", "idempotency_key"])
def test_an_empty_key_is_refused_and_does_not_pass_for_none(queue: Queue, option: str) -> None:
    with pytest.raises(InvalidOptions, match=r"must be a string.*not ''"):
        queue.submit("ok", **{option: ""})  # type: ignore[misc]


@pytest.mark.parametrize("option", ["immediate", "coalesce", "doorbell"])
def test_string_false_is_not_treated_as_true(option: str) -> None:
    with pytest.raises(ConfigurationError, match=f"{option} must be True or False, not 'False'"):
        connect("memory:", **{option: "False"})
