"""A value arrives as it was sent, or is refused with the name of its field."""

from collections import Counter, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from decimal import Decimal, localcontext
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal
from uuid import UUID

import pytest
from pydantic import AwareDatetime, BaseModel, Field, HttpUrl
from typing_extensions import TypeAliasType

from buquet import InvalidPayload, LossyValueWarning, PayloadTooLarge
from buquet.core import payload
from buquet.values.encode import encode
from tests.values.shop import (
    BERLIN,
    DAY,
    ID,
    PRICE,
    Account,
    Box,
    Category,
    Cents,
    Customer,
    DayBox,
    GiftLine,
    Level,
    Line,
    OrderId,
    Paid,
    Right,
    Row,
    Sent,
    Size,
    Stay,
    T,
    Ticket,
    Vat,
    Vip,
    echo,
    finished,
)

TICKET = Ticket()
TWICE = datetime(2030, 10, 27, 2, 30, tzinfo=BERLIN)
NEVER = datetime(2030, 3, 31, 2, 30, tzinfo=BERLIN)
Twin = make_dataclass("Twin", [("price", Decimal), ("size", Size)])


class Seasonal(tzinfo):
    def utcoffset(self, moment):
        return moment and timedelta(hours=moment.month // 7)


@pytest.mark.parametrize(
    ("hint", "value", "stored"),
    [
        (UUID, ID, str(ID)),
        (Decimal, PRICE, "1.50"),
        (date, DAY, "2030-01-02"),
        (datetime, TWICE, "2030-10-27T02:30:00+02:00[Europe/Berlin]"),
        (datetime, TWICE.replace(fold=1), "2030-10-27T02:30:00+01:00[Europe/Berlin]"),
        (datetime, NEVER, "2030-03-31T02:30:00+01:00[Europe/Berlin]"),
        (datetime, TWICE.replace(tzinfo=None), "2030-10-27T02:30:00"),
        (time, time(9, tzinfo=BERLIN), "09:00:00[Europe/Berlin]"),
        (timedelta, timedelta(minutes=-1.5), -90),
        (timedelta, timedelta.max, "86399999999999.999999"),
        (Path, Path("a/b"), "a/b"),
        (Size, Size.M, "m"),
        (Right, Right.READ | Right.WRITE, 3),
        (list[Vat], list(Vat), ["0.19", [7, 19]]),
        (Literal[Size.M, "all"], Size.M, "m"),
        (Line, Line(PRICE), {"price": "1.50", "size": "s"}),
        (Account, Account(ID, opened=DAY), {"_key": str(ID), "opened": "2030-01-02"}),
        (Category, Category([Category([])]), {"children": [{"children": []}]}),
        (Box[date], Box([DAY]), {"items": ["2030-01-02"]}),
        (Box, Box([1]), {"items": [1]}),
        (DayBox, DayBox([DAY]), {"items": ["2030-01-02"]}),
        (Ticket, TICKET, {"number": TICKET.number}),
        (Stay, Stay(DAY, 2), ["2030-01-02", 2]),
        (Row, {"id": ID, "more": 1}, {"id": str(ID), "more": 1}),
        (Customer, Customer(customerId=ID), {"customerId": str(ID), "tags": [], "size": "s"}),
        (dict[int, Level], {1: Level.HIGH}, {"1": 2}),
        (Mapping[Level, str], {Level.LOW: "1"}, {"1": "1"}),
        (dict[tuple[int, int], int], {(1, 2): 3}, {"[1, 2]": 3}),
        (Counter[date], Counter([DAY]), {"2030-01-02": 1}),
        (deque[int], deque([1]), [1]),
        (Sequence[OrderId], [ID], [str(ID)]),
        (Annotated[date, {"doc": "unhashable"}], DAY, "2030-01-02"),
        (TypeAliasType("Many", list[T], type_params=(T,))[date], [DAY], ["2030-01-02"]),
        ("list[Line] | None", [Line(PRICE)], [{"price": "1.50", "size": "s"}]),
        (datetime | date, DAY, "2030-01-02"),
        (HttpUrl | UUID, ID, str(ID)),
        (AwareDatetime, TWICE, "2030-10-27T02:30:00+02:00[Europe/Berlin]"),
        (Path | UUID, ID, str(ID)),
        (UUID | int, ID, str(ID)),
        (list[UUID] | UUID, ID, str(ID)),
        (Paid | Sent, Sent(DAY), {"on": "2030-01-02", "event": "sent"}),
        (GiftLine | Line, Line(PRICE), {"price": "1.50", "size": "s"}),
    ],
)
def test_a_typed_value_is_stored_as_json_and_arrives_as_it_was(tasks, hint, value, stored):
    function = echo(tasks, hint)

    task = finished(tasks, function.submit(value))

    assert (task.input, task.output) == ({"value": stored}, stored)
    assert repr(function.received[0]) == repr(function.result(task)) == repr(value)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (int, "5"),
        (float, 1),
        (str, str(ID)),
        (list[str], "letters"),
        (tuple[str, ...], "letters"),
        (list[str] | set[str], "letters"),
        (tuple[int], (1, 2, 3)),
        (tuple[int, str], ("1", 2, None)),
        (dict[int, str], {"one": 1}),
        (Literal["a"], "b"),
        (UUID, None),
        (list[Line], [None]),
        (UUID | str, str(ID)),
        (Decimal | float, 1),
        (Line | dict, {"price": "1"}),
        (Any, "2030-01-02"),
        (Enum, "any"),
        (BaseModel, {"any": 1}),
        (bytes, "text"),
        (HttpUrl, "no URL"),
        (HttpUrl, "https://example.org"),
        (list[AwareDatetime] | None, ["2030-01-02T00:00:00Z"]),
        (Exception, 5),
        ("NotImported", {"price": "1"}),
        ("how many, at most", 5),
        ([int], [5]),
    ],
)
def test_json_that_needs_no_conversion_is_not_checked(tasks, hint, value):
    function = echo(tasks, hint)

    task = finished(tasks, function.submit(value))

    assert repr(function.received[0]) == repr(function.result(task)) == repr(value)


@pytest.mark.parametrize(
    ("hint", "value", "received"),
    [
        (UUID, ID.hex, ID),
        (Decimal, 0.1, Decimal("0.1")),
        (datetime, "2030-01-02T00:00:00Z", datetime(2030, 1, 2, tzinfo=UTC)),
        (Line, {"price": "1.50"}, Line(PRICE)),
        (Line, {"price": PRICE}, Line(PRICE)),
        (set[int], [1, 1], {1}),
        (Any, Size.M, "m"),
        (Size | str, Size.M, "m"),
    ],
)
def test_the_annotation_decides_what_arrives(tasks, hint, value, received):
    function = echo(tasks, hint)

    finished(tasks, function.submit(value))

    assert repr(function.received) == repr([received])


def test_subclass_of_date_arrives_as_a_date_with_a_warning(tasks):
    function = echo(tasks, date)

    with pytest.warns(LossyValueWarning, match="of type Holiday, but would arrive as date"):
        task = function.submit(type("Holiday", (date,), {})(2030, 1, 2))
    finished(tasks, task)

    assert repr(function.received) == repr([DAY])


@pytest.mark.parametrize(
    ("hint", "value", "says"),
    [
        (UUID, "seven", " is not a valid UUID"),
        (timedelta | float, timedelta(1), " is of type timedelta, but would arrive as float"),
        (tuple[date, Any], (DAY, {1}), "[1] is of type set, but would arrive as list"),
        (set[str], {timedelta(1)}, ".<item> is of type timedelta, but would arrive as float"),
        (list[UUID], {ID}, " is of type set, but would arrive as list"),
        (date, TWICE, " is not a valid"),
        (datetime, DAY, " is of type date, but would arrive as datetime"),
        (datetime, NEVER.replace(tzinfo=Seasonal()), " would lose its time zone"),
        (list[Line], [GiftLine(PRICE, note="a")], "[0].note is not a field of Line"),
        (list[Line], [GiftLine(PRICE)], "[0] is of type GiftLine, but would arrive as Line"),
        (Box[date], DayBox([]), " is of type DayBox, but would arrive as Box"),
        (Line, Line(object()), ".price is of type object"),
        (Line | Twin, Line(PRICE), " could be "),
        (Cents, Cents(1), ".amount would arrive with another value"),
        (dict[str, date], {1: DAY}, " has the key 1"),
        (dict[int, int], {1: 1, "1": 2}, " has two keys"),
        (dict[UUID, int], {ID: 1, ID.hex: 2}, " has two keys"),
        (set[float], {float("nan")}, "[0] is nan"),
        (Customer, Customer(customerId=ID, password="x"), ".password would arrive with another"),
        (Customer, Customer(customerId=ID, seen=TWICE), ".seen would lose its time zone"),
        (Customer, Customer(customerId=ID, friend=Vip(customerId=ID)), ".friend is of type Vip"),
    ],
)
def test_value_that_would_not_round_trip_is_rejected(tasks, hint, value, says):
    with pytest.raises(InvalidPayload) as refusal:
        echo(tasks, hint).submit(value)

    assert f"input.value{says}" in str(refusal.value)
    assert not list(tasks.queue.list())


@pytest.mark.parametrize(
    ("hint", "stored", "says"),
    [
        (UUID, 7, " is not a valid UUID"),
        (Decimal, True, " is not a valid"),
        (timedelta, "1e999999", " is not a valid"),
        (datetime, "2030-01-02T00:00[Europe]", " is not a valid"),
        (Size, 5, " is not a valid Size"),
        (list[UUID], "seven", " is not a valid"),
        (dict[date, int], {"soon": 1}, ".soon is not a valid"),
        (list[Line], [{"price": "1"}, {"price": "free"}], "[1].price is not a valid"),
        (Line, {}, ".price is missing"),
        (Row, "seven", " is not a valid Row."),
        (Line | Paid, {"on": "soon"}, ".on is not a valid"),
        (Cents, {"amount": -1}, " is not a valid Cents: it is negative"),
        (Customer, {"customerId": "seven"}, ".customerId is not valid"),
    ],
)
def test_input_that_cannot_be_converted_fails_permanently(tasks, hint, stored, says):
    function = echo(tasks, hint)

    task = finished(tasks, tasks.queue.submit("echo", {"value": stored}))

    assert (task.status, task.attempt, function.received) == ("failed", 1, [])
    assert task.last_error.startswith(f"PermanentError: input.value{says}")


def test_a_value_that_cannot_be_converted_is_not_logged(tasks, caplog):
    echo(tasks, UUID | Size | Line | Customer)

    for value in ("secret", {"price": "secret"}, {"customerId": "secret"}):
        assert finished(tasks, tasks.queue.submit("echo", {"value": value})).status == "failed"

    assert "input.value" in caplog.text
    assert "secret" not in caplog.text


def test_model_distinguishes_none_from_unset(tasks):
    function = echo(tasks, Customer)

    finished(tasks, function.submit(Customer(customerId=ID, seen=None)))

    assert function.received[0].model_fields_set & {"seen", "friend"} == {"seen"}


def test_the_decimal_context_of_the_application_rounds_nothing(tasks):
    function = echo(tasks, tuple[Decimal, timedelta])
    value = (Decimal("1." + "23" * 30), timedelta(microseconds=123456789))

    with localcontext(prec=2):
        assert function.result(finished(tasks, function.submit(value))) == value


def test_cyclic_and_exponentially_large_values_are_rejected(tasks):
    function, cycle, wide = echo(tasks, Category), Category([]), Category([])
    cycle.children += [cycle, cycle]
    for _ in range(40):
        wide = Category([wide, wide])

    with pytest.raises(InvalidPayload, match="nested deeper"):
        function.submit(cycle)
    with pytest.raises(PayloadTooLarge):
        function.submit(wide)


@pytest.mark.parametrize("hint", [Any, list[Customer]])
def test_a_secret_in_a_result_stays_masked_with_a_warning(tasks, hint):
    def sign_up() -> hint:
        return [Customer(customerId=ID, password=each) for each in ("hunter2", "hunter3")]

    with pytest.warns(LossyValueWarning, match=r"sign_up: output\[\*\]\.password") as told:
        task = finished(tasks, tasks.task("a")(sign_up).submit())

    [warning] = told
    assert "hunter" not in f"{task.result()} {warning.message}"


@dataclass
class Node:
    next: "Node | Branch | None"
    made: ClassVar[list] = []

    def __post_init__(self):
        self.made.append(self)


@dataclass
class Branch(Node):
    weight: int = 0


def test_a_recursive_union_constructs_each_level_once(tasks):
    chain = None
    for kind in [Node, Node, Branch] * 5:
        chain = kind(chain)
    Node.made.clear()

    echo(tasks, Node | Branch).submit(chain)

    assert len(Node.made) == 15


def test_a_value_is_refused_as_soon_as_it_is_too_large(tasks, monkeypatch):
    monkeypatch.setattr(payload, "MAX_PAYLOAD_BYTES", 1000)

    with pytest.raises(PayloadTooLarge) as refusal:
        echo(tasks, list[Line]).submit([*(Line(PRICE) for _ in range(40)), object()])

    line_size = len(payload.dumps(encode(Line(PRICE), "line")))
    assert 1000 < refusal.value.size <= 1000 + line_size


def test_union_in_a_model_uses_the_aliases_of_the_member_that_fits(tasks):
    class Card(BaseModel):
        number: str = Field(serialization_alias="cardNumber")

    class Transfer(BaseModel):
        iban: str = Field(serialization_alias="IBAN")

    class Payment(BaseModel):
        method: Card | Transfer

    payment = Payment(method=Transfer(iban="DE02"))
    function = echo(tasks, Payment)

    finished(tasks, function.submit(payment))

    assert function.received == [payment]
