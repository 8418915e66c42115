"""Typed values on each way into a queue, and out of it."""

from __future__ import annotations

import sys
from dataclasses import dataclass, make_dataclass
from datetime import date
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING, Any, Unpack
from uuid import UUID

import pytest

from buquet import InvalidOptions, InvalidPayload, TaskUnfinished, Worker
from buquet.testing import assert_submitted
from tests.values.shop import (
    DAY,
    ID,
    PRICE,
    Customer,
    GiftLine,
    Level,
    Line,
    Row,
    Size,
    Vat,
    echo,
    finished,
)

if TYPE_CHECKING:
    from pathlib import Path


@dataclass
class Invoice:
    id: UUID
    due: date | None
    amounts: dict[int, Decimal]


def declared_schedule(tasks, function):
    tasks.periodic("@yearly", arguments={"value": ID})(function)
    tasks.queue.schedules.declare(tasks.schedules["echo"])
    return tasks.queue.schedules.trigger("echo")


def saved_schedule(tasks, function):
    tasks.queue.schedules.save("yearly", "echo", {"value": ID}, cron="@yearly")
    return tasks.queue.schedules.trigger("yearly")


@pytest.mark.parametrize(
    "submit",
    [
        lambda tasks, function: function.using(priority=1).submit(value=ID),
        lambda tasks, function: function.submit_many([{"value": ID}])[0],
        lambda tasks, function: tasks.queue.submit_many([function.prepare(ID)])[0],
        lambda tasks, function: tasks.queue.submit("echo", {"value": ID}),
        declared_schedule,
        saved_schedule,
    ],
)
def test_every_way_of_submitting_converts(tasks, submit):
    function = echo(tasks, UUID)

    task = finished(tasks, submit(tasks, function))

    assert function.received == [ID]
    assert assert_submitted(tasks.queue, function, {"value": ID}).id == task.id


def test_a_refusal_says_which_of_many_calls_it_means(tasks):
    with pytest.raises(InvalidPayload, match=r"tasks\[1\]\.input\.value is not a valid"):
        echo(tasks, UUID).submit_many([{"value": ID}, {"value": "seven"}])

    assert not list(tasks.queue.list())


def test_keyword_arguments_follow_their_annotation(tasks):
    def dates(name: str, **more: date):
        return repr([name, more])

    def row(**more: Unpack[Row]):
        return repr(more)

    first = tasks.task("dates")(partial(dates)).submit("2030-01-02", due=DAY)
    second = tasks.task(row).submit(id=ID, due=DAY)

    assert finished(tasks, first).result() == dates("2030-01-02", due=DAY)
    assert finished(tasks, second).result() == row(id=ID, due=DAY)


def test_an_annotation_that_cannot_be_resolved_affects_only_its_parameter(tasks):
    @tasks.task
    def export(id: UUID, to: Path) -> Path:
        return repr([id, to])

    assert export.result(finished(tasks, export.submit(ID, "a"))) == repr([ID, "a"])
    with pytest.raises(InvalidPayload, match=r"input\.to .* name 'Path' is not defined"):
        export.submit(ID, {DAY})


def test_a_class_may_be_defined_below_its_function(tasks, monkeypatch):
    @tasks.periodic("@yearly", arguments={"size": "m"})
    def restock(size: Later):  # noqa: F821
        return size.name

    monkeypatch.setattr(sys.modules[__name__], "Later", Size, raising=False)

    assert finished(tasks, restock.submit("m")).result() == "M"


def test_equal_calls_have_one_unique_key(tasks):
    @tasks.task("bill", unique=True)
    def bill(id: UUID, days: set[int], fee: Decimal = PRICE): ...

    as_json = tasks.queue.submit("bill", {"id": str(ID), "days": [0, 8]})

    assert bill.submit(ID, {0, 8}).id == bill.submit(ID, {8, 0}, PRICE).id == as_json.id
    assert bill.submit(ID, {0}).id != as_json.id


def test_equal_sets_in_a_model_have_one_unique_key(tasks):
    function = echo(tasks, Customer, unique=True)

    one, other = (Customer(customerId=ID, tags=each) for each in ([0, 8], [8, 0]))

    assert function.submit(one).id == function.submit(other).id


def test_a_json_call_keeps_the_key_that_it_had_without_annotations(tasks):
    old = tasks.queue.submit("bill", {"id": ID.hex, "days": [8, 0], "fee": "1.50"}, unique=True)

    @tasks.task("bill", unique=True)
    def bill(id: UUID, days: set[int], fee: Decimal = PRICE): ...

    assert bill.submit(ID.hex, [8, 0], "1.50").id == old.id


@pytest.mark.parametrize("hint", [Any, None, int, "NotImported"])
def test_a_result_is_stored_whatever_its_annotation(tasks, hint):
    def total():
        return {DAY: PRICE}

    total.__annotations__["return"] = hint
    function = tasks.task(total)

    assert function.result(finished(tasks, function.submit())) == {"2030-01-02": PRICE}


def test_a_result_that_does_not_fit_its_annotation_is_kept_whole(tasks):
    @tasks.task
    def best() -> Line:
        return GiftLine(PRICE, note="Enjoy")

    task = finished(tasks, best.submit())

    assert task.result() == {"price": PRICE, "size": "s", "note": "Enjoy"}
    with pytest.raises(InvalidPayload, match=r"output\.note is not a field of Line"):
        best.result(task)


def test_a_result_needs_a_finished_task_of_its_function(tasks):
    function = echo(tasks, UUID)
    task = function.submit(ID)

    with pytest.raises(TaskUnfinished):
        function.result(task)
    with pytest.raises(TypeError, match=r"queue\.wait"):
        function.result(task.id)
    with pytest.raises(InvalidOptions, match="is of type 'other'"):
        function.result(tasks.queue.submit("other"))


@pytest.mark.parametrize("takes_arguments", [True, False])
def test_schemas_know_typed_values(tasks, takes_arguments):
    worker, invoice = Worker(tasks.queue, tasks), Invoice(ID, DAY, {19: PRICE})
    schemas = {"input_schema": Invoice, "output_schema": Invoice}
    if takes_arguments:
        tasks.task("bill", **schemas)(lambda id, due, amounts: invoice)
    else:
        worker.task("bill", **schemas)(lambda input: invoice)

    task = tasks.queue.submit("bill", vars(invoice))
    worker.drain()

    stored = {"id": str(ID), "due": "2030-01-02", "amounts": {"19": "1.50"}}
    assert task.input == tasks.queue.get(task.id).output == stored
    for name, wrong in (("id", None), ("due", "soon"), ("amounts", {"all": "1"})):
        with pytest.raises(InvalidPayload, match=rf"input\.{name}"):
            tasks.queue.submit("bill", stored | {name: wrong})


@pytest.mark.parametrize(
    ("hint", "value"),
    [(dict[Level, Vat], {Level.LOW: Vat.FULL}), (UUID | date | None, DAY), (Customer | UUID, ID)],
)
def test_a_schema_takes_what_the_same_annotation_takes(tasks, hint, value):
    function = echo(tasks, hint, input_schema=make_dataclass("Schema", [("value", hint)]))

    assert function.result(finished(tasks, function.submit(value))) == value


def test_a_schema_takes_the_members_of_an_enum_and_no_other_string(tasks):
    Worker(tasks.queue).task("add", input_schema=Line)(print)

    assert tasks.queue.submit("add", {"price": "1", "size": Size.M}).input["size"] == "m"
    with pytest.raises(InvalidPayload, match=r"input\.size"):
        tasks.queue.submit("add", {"price": "1", "size": "xl"})


def test_a_pydantic_model_is_a_schema(tasks):
    Worker(tasks.queue).task("greet", input_schema=Customer)(print)

    assert tasks.queue.submit("greet", Customer(customerId=ID)).input["customerId"] == str(ID)
    with pytest.raises(InvalidPayload, match=r"input\.customerId is not valid"):
        tasks.queue.submit("greet", {"customerId": 7})
