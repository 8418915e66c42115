"""A value arrives equal, or the user is told: generated classes, as arguments and as results."""

import dataclasses
import warnings
from datetime import UTC, date, datetime
from decimal import Decimal
from itertools import count
from random import Random
from typing import Any

import pydantic
import pytest
from pydantic import AliasChoices, AliasPath, AwareDatetime, BaseModel, HttpUrl, SecretStr

from buquet import InvalidPayload, Registry, connect
from tests.values.shop import BERLIN, DAY, PRICE, Size, echo, finished

SECRET = "hunter2"
URL = pydantic.TypeAdapter(HttpUrl).validate_python("https://example.org/a")
KEPT = [
    (int, [0, 700]),
    (bool, [True, False]),
    (str | None, [None, "", SECRET]),
    (Decimal, [PRICE, Decimal(2)]),
    (date, [DAY, date.min]),
    (Size, list(Size)),
    (frozenset[int], [frozenset(), frozenset({8, 0})]),
    (AwareDatetime, [datetime(2030, 1, 2, tzinfo=UTC)]),
    (HttpUrl, [URL]),
]
RISKY = [
    (Any, [1, (1, 2), DAY]),
    (datetime, [datetime(2030, 1, 2, tzinfo=BERLIN)]),
    (SecretStr, [SecretStr(SECRET)]),
]


class Generator(Random):
    """Draws an annotation, and a function that draws its values."""

    may_be_lost = False

    def risks(self):
        is_taken = self.random() < 0.08
        self.may_be_lost |= is_taken
        return is_taken

    def part(self, depth):
        if depth == 0 or self.random() < 0.6:
            hint, values = self.choice(RISKY if self.risks() else KEPT)
            return hint, lambda: self.choice(values)
        return self.nested(depth - 1)

    def nested(self, depth):
        names = self.sample(["total", "converter", "active", "cl", "o"], self.randint(1, 3))
        parts = {name: self.part(depth) for name in names}
        kind, draw = self.choice([self.dataclass, self.model])(parts)
        return self.choice(
            [
                (kind, draw),
                (kind | int | None, draw),
                (list[kind], lambda: [draw(), draw()]),
                (tuple[int, kind], lambda: (1, draw())),
                (dict[str, kind], lambda: {SECRET: draw()}),
            ]
        )

    def default(self, hint, draw):
        value = draw()
        factory = {"default_factory": count().__next__ if hint is int else lambda: value}
        is_constant = type(value).__hash__ and not isinstance(value, tuple)
        return self.choice([{}, factory, {"default": value} if is_constant else {}])

    def instances(self, create, parts, defaults):
        has_state = self.risks()

        def draw():
            passed = [name for name in parts if not defaults[name] or self.random() < 0.5]
            value = create(**{name: parts[name][1]() for name in passed})
            if has_state:
                value._state = SECRET
            return value

        return draw

    def dataclass(self, parts):
        defaults = {name: self.default(*part) for name, part in parts.items()}
        fields = [(name, parts[name][0], dataclasses.field(**defaults[name])) for name in parts]
        kind = dataclasses.make_dataclass("Data", fields, kw_only=True)
        return kind, self.instances(kind, parts, defaults)

    def model(self, parts):
        defaults = {name: self.default(*part) for name, part in parts.items()}
        body = {
            "__module__": __name__,
            "__annotations__": {name: hint for name, (hint, _) in parts.items()},
            "model_config": self.choice([{}, {"extra": "forbid"}, {"populate_by_name": True}]),
            "_state": pydantic.PrivateAttr(None),
        }
        for name in parts:
            other = name.upper()
            aliases = [{}, {}, {"alias": other}, {"serialization_alias": other}]
            ways = (other, AliasChoices(other, f"{other}2"), AliasPath(other, "inner"))
            alias = self.choice([*aliases, {"validation_alias": self.choice(ways)}])
            body[name] = pydantic.Field(**defaults[name], **alias, exclude=self.risks())
        kind = type("Model", (BaseModel,), body)
        return kind, self.instances(kind.model_construct, parts, defaults)


def exactly(value):
    """Spell out what `==` ignores: types, digits, zones, unset fields and other attributes."""
    if isinstance(value, BaseModel):
        return type(value), exactly(dict(value)), value.model_fields_set, value._state
    if dataclasses.is_dataclass(value):
        return type(value), exactly(vars(value))
    if isinstance(value, dict):
        return {key: exactly(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(map(exactly, value))
    if isinstance(value, datetime):
        return value, getattr(value.tzinfo, "key", None)
    return type(value), str(value) if isinstance(value, Decimal) else value


def as_argument(tasks, hint, value):
    function = echo(tasks, hint)
    task = function.submit(value)
    with warnings.catch_warnings(action="ignore"):  # those about its result
        finished(tasks, task)
    return function.received[0]


def as_result(tasks, hint, value):
    def function():
        return value

    function.__annotations__["return"] = hint
    declared = tasks.task("give")(function)
    task = finished(tasks, declared.submit())
    if task.status == "failed":
        raise InvalidPayload("output", task.last_error)
    return declared.result(task)


def verdict(seed, send):
    generator, tasks = Generator(seed), Registry()
    hint, draw = generator.nested(2)
    value = draw()
    with connect("memory:") as queue, warnings.catch_warnings(record=True, action="always") as told:
        tasks.bind(queue)
        try:
            is_equal = exactly(send(tasks, hint, value)) == exactly(value)
        except InvalidPayload:
            return "refused" if generator.may_be_lost else "refused needlessly"
    if any(SECRET in str(each.message) for each in told):
        return "leaked"
    if told:
        return "warned needlessly" if is_equal else "warned" if generator.may_be_lost else "lost"
    return "equal" if is_equal else "changed silently"


@pytest.mark.parametrize("seeds", [range(50), pytest.param(range(50, 150), marks=pytest.mark.long)])
@pytest.mark.parametrize("send", [as_argument, as_result])
def test_value_round_trips_or_loss_is_reported(send, seeds):
    a_seed_of = {verdict(seed, send): seed for seed in seeds}

    assert a_seed_of.keys() == {"equal", "warned", "refused"}, a_seed_of
