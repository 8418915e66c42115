"""Selecting tasks by the exact values of their arguments."""

from collections.abc import Iterator
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from buquet import InvalidOptions, Queue, Registry, connect

VALUES = [
    *(1234, 12345, "1234", -1234, 1234.5, 1, 0, True, False, None, "null", "", "Zoë", "zoë"),
    *('say "100%"\n\\', [1234], [1], [True], {"id": 1}, {"id": True}, {"id": 1, "x": 2}, 10**30),
]


@pytest.fixture(params=["memory:", "sqlite:///{}/queue.db"])
def queue(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Queue]:
    with connect(request.param.format(tmp_path)) as queue:
        yield queue


def found(queue: Queue, **arguments: Any) -> list[str]:
    return [task.id for task in queue.list(input=arguments)]


@pytest.mark.long
def test_a_value_matches_only_itself(queue: Queue) -> None:
    tasks = [queue.submit("ship", {"order": each, "to": "ann"}) for each in VALUES]
    for other in ({"nested": {"order": 1234}}, {"orders": 1234}, 1234, "order", ["order"], None):
        queue.submit("ship", other)

    for task, value in zip(tasks, VALUES, strict=True):
        assert found(queue, order=value) == [task.id], value
    assert found(queue, order=1234, to="ann") == [tasks[0].id]
    assert found(queue, order=1234, to="bob") == []
    assert len(list(queue.list(input='"order": 1234'))) == 4  # a text still matches any part


@pytest.mark.parametrize(("stored", "wanted"), [(500.0, 500), (500, 500.0), (1e16, 10**16)])
def test_equal_numbers_match(queue: Queue, stored: float, wanted: float) -> None:
    task = queue.submit("pay", {"amount": stored})

    assert found(queue, amount=wanted) == [task.id]


def test_typed_and_positional_arguments_match_but_defaults_do_not(queue: Queue) -> None:
    tasks = Registry()

    @tasks.task("bill")
    def bill(customer: UUID, day: date, amount: Decimal, copies: int = 1) -> None: ...

    tasks.bind(queue)
    task = bill.submit(UUID(int=1), date(2026, 3, 1), amount=Decimal("9.50"))
    bill.submit(UUID(int=2), date(2026, 3, 1), amount=Decimal("9.50"))

    assert found(queue, customer=UUID(int=1), amount=Decimal("9.50")) == [task.id]
    assert found(queue, customer=str(UUID(int=1)), day="2026-03-01") == [task.id]
    assert found(queue, copies=1) == []


def test_an_argument_is_found_in_a_large_input(queue: Queue) -> None:
    task = queue.submit("ship", {"order": 1234, "label": "x" * 70_000})

    assert task.apart
    assert found(queue, order=1234) == [task.id]


def test_bulk_changes_take_the_filter(queue: Queue) -> None:
    task, other = queue.submit_many([("ship", {"order": each}) for each in (1234, 12345)])
    only: Any = {"input": {"order": 1234}}

    assert list(queue.cancel_many(**only).cancelled) == [task.id]
    queue.cancel(other.id)
    assert [each.id for each in queue.replay_many(dry_run=True, **only).changed] == [task.id]
    assert [each.id for each in queue.archive_many(dry_run=True, **only).changed] == [task.id]
    assert [each.input for each in queue.resubmit_many(**only).changed] == [task.input]


def test_positional_arguments_of_an_unknown_django_function_get_a_warning(
    queue: Queue, caplog: pytest.LogCaptureFixture
) -> None:
    def call(function: str, args: Any, **kwargs: Any) -> str:
        input = {"task": function, "backend": "default", "args": args, "kwargs": kwargs}
        return queue.submit("django:default", input).id

    by_name = call("shop.ship", ["ann"], order=1234)
    call("shop.bill", [1234])
    call("shop.mail", [12345])
    call("shop.damaged", 1234)

    assert found(queue, order=1234) == [by_name]
    assert "positional arguments of shop.bill, so" in caplog.text
    assert found(queue, backend="default") == []


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({}, "at least one argument"),
        ({1: 2}, "by name"),
        ({"order": object()}, "No task can match this filter: input.order"),
        ({"order": float("nan")}, "No task can match"),
        (1234, "must be a string or a dict"),
    ],
)
def test_invalid_argument_filter_is_rejected(given: Any, words: str) -> None:
    with connect("memory:") as queue, pytest.raises(InvalidOptions, match=words):
        queue.cancel_many(input=given)
