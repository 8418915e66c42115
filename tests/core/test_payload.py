"""Copies of inputs, outputs and progress data."""

from collections import OrderedDict
from enum import StrEnum
from http import HTTPStatus
from math import inf, nan
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from buquet import InvalidPayload, PayloadTooLarge
from buquet.core import payload


def test_copy_keeps_the_order_of_a_reordered_ordered_dict():
    steps = OrderedDict(ship=1, pay=2)
    steps.move_to_end("ship")  # an encoder that reads the dict's own table ignores this

    assert list(payload.copy(payload.check(steps, "input").document)) == ["pay", "ship"]


def outcome(value):
    """Return all that a caller can learn from a check. Texts tell 1, 1.0 and True apart."""
    try:
        checked = payload.check(value, "input")
    except InvalidPayload as error:
        return type(error), str(error)
    return repr(checked.document), checked.size, checked.depth, checked.is_plain


def outcome_without_proof(value):
    with patch.object(payload, "_check_if_plain", lambda _: None):
        return outcome(value)


def nested(depth):
    value = 0
    for _ in range(depth):
        value = [value]
    return value


Key = StrEnum("Key", ["a"])

BORDERLINE = [
    *(nan, inf, -0.0, 1e22, [1e308, 1e308], [inf, -inf], 2**63, 10**400, -(2**64), 10**4300),
    *("\ud800", {"\ud800": 0}, {1: 0}, {None: 0}, [{"a": 0}, {Key.a: 0}], HTTPStatus.OK),
    *({1}, b"", (), ((),), {}, nested(99), nested(100), nested(101), OrderedDict(a=1)),
]


@pytest.mark.parametrize("number", range(len(BORDERLINE)))
def test_proof_of_plain_json_agrees_with_the_walk_on_borderline_values(number):
    part = BORDERLINE[number]
    table = [{"id": 1, "a": "a"}] * 99 + [{"id": 2, "a": part}]
    for value in (part, {"a": part}, [True, 1, "a", 1.5, {"a": part}], table, [[]] * 99 + [[part]]):
        assert outcome(value) == outcome_without_proof(value)


@given(
    st.recursive(
        st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
        lambda inner: st.lists(inner) | st.tuples(inner) | st.dictionaries(st.text(), inner),
        max_leaves=20,
    )
)
def test_proof_of_plain_json_agrees_with_the_walk(value):
    assert outcome(value) == outcome_without_proof(value)


@pytest.mark.parametrize(
    "value", ["\0" * 170, {"\0" * 170: 0}, [-1.2345678901234567e-300] * 41, [-(2**62)] * 48]
)
def test_plain_value_that_grows_most_as_json_is_refused_just_above_the_limit(value, monkeypatch):
    monkeypatch.setattr(payload, "MAX_PAYLOAD_BYTES", 1000)

    with pytest.raises(PayloadTooLarge):
        payload.check(value, "input")


def test_plain_value_is_copied_without_a_walk_and_shares_no_part(monkeypatch):
    monkeypatch.delattr(payload.Walk, "_write")
    part = {"id": 1, "name": "é", "ok": True, "share": 0.5, "tags": ()}

    first, second = payload.check([part, part], "input").document

    assert first == second == part | {"tags": []}
    assert first is not second
