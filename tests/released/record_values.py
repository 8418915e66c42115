"""Prints what buquet makes of seeded random values, and the calls that a typed submit takes."""

import dataclasses
import json
import sys
import warnings
from collections import OrderedDict, defaultdict
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import cache
from itertools import count
from random import Random
from typing import Any
from uuid import UUID

import pydantic

from buquet import BuquetError, Queue, Registry, connect
from buquet.core import payload
from buquet.store import MemoryStore
from buquet.testing import FakeClock
from tests.values import shop

CASES = 300
LARGEST = 6000
"""The limit of a payload's size here, so that small values reach it."""


@dataclasses.dataclass
class Record:
    part: Any
    day: date = shop.DAY
    tags: list[str] = dataclasses.field(default_factory=list)


class Model(pydantic.BaseModel):
    part: Any = None
    price: float = 1.0
    customer: shop.Customer | None = None


class Form(dict):
    def getlist(self, key):
        return [self[key], 2]


def with_attribute(record):
    record.extra = 1
    return record


def nested(value, depth):
    for _ in range(depth):
        value = [value]
    return value


SHARED = nested("x" * 1100, 3)

LEAVES = [
    (str, ["", "text", "é€", "null", "\ud800", shop.Size.M]),
    (str, ["x" * 1100, "x" * (LARGEST - 5), "x" * LARGEST, "é" * 3100, '"' * 1600]),
    (int, [0, -7, 2**70, True, shop.Level.HIGH]),
    (float, [1.5, 1e300, 2, float("nan")]),
    (Any, [None, (1, 2), {"a": [1]}, {1: 2}, Form(a=1), OrderedDict(a=1), b"", shop.ID]),
    (Any, [nested(end, depth) for end in (1, [], SHARED) for depth in (95, 97, 98, 99, 100)]),
    (Any, [[SHARED, nested(SHARED, depth)] for depth in (1, 95, 96, 97)]),
    (UUID, [shop.ID, str(shop.ID), "wrong"]),
    (Decimal, [shop.PRICE]),
    (date, [shop.DAY, datetime(2030, 1, 2, tzinfo=shop.BERLIN)]),
    (timedelta, [timedelta(seconds=1.5)]),
    (shop.Vat, list(shop.Vat)),
    (shop.Line, [shop.Line(shop.PRICE), shop.Line(shop.PRICE, shop.Size.M), shop.GiftLine(1)]),
    (shop.Account, [shop.Account(shop.ID, opened=shop.DAY)]),
    (shop.Cents, [shop.Cents(0), shop.Cents(1)]),
    (shop.Paid | shop.Sent, [shop.Paid(shop.DAY), shop.Sent(shop.DAY)]),
    (shop.Stay, [shop.Stay(shop.DAY, 2)]),
    (shop.Row, [{"id": shop.ID}]),
    (
        shop.Customer,
        [
            shop.Customer(customerId=shop.ID),
            shop.Customer(customerId=shop.ID, tags={3, 1}, seen=None),
            shop.Customer(customerId=shop.ID, password="secret"),
            shop.Vip(customerId=shop.ID),
        ],
    ),
]


@cache
def crate_of(hint):
    try:
        return pydantic.create_model("Crate", part=(hint, ...))
    except pydantic.PydanticUserError:  # it does not know every type
        return Model


def random_value(rng, depth):
    """Return an annotation and a value that mostly fits it."""
    if not depth:
        hint, values = rng.choice(LEAVES)
        return hint, rng.choice(values)
    hint, value = random_value(rng, depth - 1)
    other_hint, other = random_value(rng, 0)
    box = dataclasses.make_dataclass("Box", [("part", hint), ("size", int, 3)])
    model = crate_of(hint)
    return rng.choice(
        [
            (list[hint], [value] * rng.randrange(4)),
            (tuple[hint, other_hint], (value, other)),
            (dict[str, hint], {"b": value, "a": value}),
            (dict[int, hint], {2: value}),
            (defaultdict[str, hint], defaultdict(list, a=value)),
            (hint | None, value),
            (box, box(value, rng.choice([3, 4]))),
            (box, with_attribute(box(value))),
            (model, model.model_construct(part=value)),
            (Record, Record(value)),
            (Model, Model(part=value, price=rng.choice([1.0, 2.0, float("inf")]))),
            (Model, Model(part=value)),
            (other_hint, value),
        ]
    )


def echo_on(queue, hint):
    tasks = Registry()
    tasks.bind(queue)
    return shop.echo(tasks, hint)


def outcome(queue, submit):
    """Return what a submit has stored, or its error, and its warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            task = queue.get(submit().id)
            found = [task.id, json.dumps(task.input), task.input_defaults]
        except BuquetError as error:
            found = [type(error).__name__, str(error)]
    return [*found, *(f"{each.category.__name__}: {each.message}" for each in caught)]


def outcomes(hint, value):
    """Pass a value in each way, and return it from a handler."""
    queue = Queue(MemoryStore(FakeClock()))
    echo = echo_on(queue, hint)
    found = [
        outcome(queue, lambda: echo.using(unique=True).submit(value)),
        outcome(queue, lambda: queue.submit("echo", {"value": value}, unique="by name")),
        outcome(queue, lambda: queue.submit("unknown", value, unique=True)),
        outcome(queue, lambda: queue.submit_many([echo.using(unique="later").prepare(value)])[0]),
    ]
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            output = echo.handler.stored_output(value)
            found.append([json.dumps(output.value), output.note, *output.losses])
        except BuquetError as error:
            found.append([type(error).__name__, str(error)])
    return [*found, [str(each.message) for each in caught]]


def calls_of_a_submit(define):
    """Count the calls of Python's and C's functions in a submit of an order of 1 kB."""
    line = define("Line", sku=(str, ""), name=(str, ""), price=(float, 0.0), gift=(bool, False))
    order = define("Order", day=(date, shop.DAY), lines=(list[line], ()), note=(str, ""))
    lines = [line(sku=f"SKU-{n:05}", name="A thing that people want", price=9.5) for n in range(12)]
    value, calls = order(day=date(2030, 5, 6), lines=lines), count()
    with connect(path=f"{define.__name__}.db") as queue:
        echo = echo_on(queue, order)
        echo.submit(value)
        sys.setprofile(lambda _, event, __: event.endswith("call") and next(calls))
        echo.submit(value)
        sys.setprofile(None)
    return next(calls)


def make_dataclass(class_name, /, **fields):
    return dataclasses.make_dataclass(class_name, [(key, *each) for key, each in fields.items()])


if __name__ == "__main__":
    calls = [calls_of_a_submit(each) for each in (make_dataclass, pydantic.create_model)]
    payload.MAX_PAYLOAD_BYTES = LARGEST
    cases = [random_value(Random(seed), seed % 3) for seed in range(CASES)]
    values = [outcomes(*case) for case in cases]
    is_annotated = [hint is not Any for hint, _ in cases]
    json.dump({"calls": calls, "values": values, "is_annotated": is_annotated}, sys.stdout)
