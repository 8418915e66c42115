"""Nested values of random types come back with exactly those types."""

from dataclasses import is_dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple, TypedDict
from uuid import UUID

import attrs
from hypothesis import strategies as st

from buquet import Registry, connect
from tests.fuzz.effort import for_examples
from tests.values.shop import BERLIN, Customer, Level, Right, Size, Vat, echo, finished

ZONES = st.sampled_from([None, UTC, BERLIN, timezone(-timedelta(hours=3.5))])
HASHABLE = [
    (str, st.text() | st.sampled_from(["1", "null", "2030-01-02"])),
    (int, st.integers()),
    (bool, st.booleans()),
    (float, st.floats(allow_nan=False, allow_infinity=False)),
    (UUID, st.uuids()),
    (Decimal, st.decimals(allow_nan=False)),
    (date, st.dates()),
    (datetime, st.datetimes(timezones=ZONES)),
    (time, st.times(timezones=ZONES)),
    (timedelta, st.timedeltas()),
    (Path, st.text("ab/. é").map(Path)),
    *((kind, st.sampled_from(kind)) for kind in (Size, Level, Right, Vat)),
]
OTHERS = [
    (Decimal, st.decimals()),
    (Customer, st.builds(Customer, customerId=st.uuids(), tags=st.sets(st.integers()))),
    (date | datetime | UUID | int, st.dates() | st.datetimes() | st.uuids() | st.integers()),
]


@st.composite
def types(draw, depth=3):
    """Draw an annotation, and a strategy for its values."""
    if depth == 0 or draw(st.integers(0, 5)) == 5:
        return draw(st.sampled_from(HASHABLE + OTHERS))
    item, items = draw(types(depth - 1))
    key, keys = draw(st.sampled_from(HASHABLE))
    fields = {"a": item, "b": key}
    if draw(st.booleans()):
        kind = draw(st.sampled_from(CLASSES))(fields)
        return kind, st.fixed_dictionaries({"a": items, "b": keys}).map(lambda it: kind(**it))
    containers = [
        (list[item], st.lists(items, max_size=3)),
        (tuple[item, ...], st.lists(items, max_size=3).map(tuple)),
        (tuple[key, item], st.tuples(keys, items)),
        (dict[key, item], st.dictionaries(keys, items, max_size=3)),
        (item | None, items | st.none()),
        (set[key], st.sets(keys, max_size=3)),
        (frozenset[key], st.frozensets(keys, max_size=3)),
    ]
    return draw(st.sampled_from(containers))


CLASSES = [
    lambda fields: make_dataclass("Data", fields.items()),
    lambda fields: attrs.define(type("Attrs", (), {"__annotations__": fields})),
    lambda fields: NamedTuple("Named", list(fields.items())),
    lambda fields: TypedDict("Typed", fields),
]


def exactly(value):
    """Spell out what `==` ignores: types, digits and zones."""
    if isinstance(value, set | frozenset):
        return type(value), frozenset(map(exactly, value))
    if isinstance(value, dict | list | tuple | Customer):
        return type(value), [*map(exactly, value.items() if isinstance(value, dict) else value)]
    if is_dataclass(value) or attrs.has(type(value)):
        return type(value), exactly(value.a), exactly(value.b)
    return type(value), str(value), getattr(value, "tzinfo", None)


@for_examples(100, st.data())
def test_nested_values_keep_their_exact_types(data):
    hint, values = data.draw(types())
    value, tasks = data.draw(values), Registry()
    with connect("memory:") as queue:
        tasks.bind(queue)
        function = echo(tasks, hint)

        result = function.result(finished(tasks, function.submit(value)))

    assert exactly(function.received[0]) == exactly(result) == exactly(value)
