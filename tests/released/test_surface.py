"""A program that follows the last release's manual works with this code."""

import json
import re

import pytest

from tests.released import RELEASES
from tests.released.code import HERE, record
from tests.released.compatibility import breaks
from tests.released.record_surface import parameters
from tests.released.snapshots import load

ALLOWED = {}
"""Deliberate changes, as patterns of what `breaks` reports, each with its reason."""


def test_nothing_documented_is_removed_or_changed():
    today = json.loads(record("record_surface"))

    found = [
        line
        for section, old in load("surfaces", RELEASES[-1]).items()
        for line in breaks(old, today[section])
        if not any(re.fullmatch(pattern, line) for pattern in ALLOWED)
    ]

    assert not found, "\n".join(found)


@pytest.mark.parametrize("folder", ["surfaces", "pickles"])
def test_only_the_last_release_has_this_recording(folder):
    assert [path.stem for path in (HERE / folder).iterdir()] == [RELEASES[-1]]


@pytest.mark.parametrize(
    ("new", "expected"),
    [
        (lambda a, b=1, *, c=2, d=3: 0, []),
        (lambda a=0, b=1, c=2, **more: 0, []),
        (lambda a, b=1: 0, ["c can't be passed as before"]),
        (lambda a, *, b=1, c=2: 0, ["b can't be passed as before"]),
        (lambda a, d=0, b=1, *, c=2: 0, ["b can't be passed as before"]),
        (lambda z, b=1, *, c=2: 0, ["a can't be passed as before", "requires z"]),
        (lambda a, b=1, *, c=2, d: 0, ["requires d"]),
        (lambda a, b=5, *, c=2: 0, ["default of b was 1, is 5"]),
        (lambda a, b, *, c=2: 0, ["default of b was 1, is missing"]),
    ],
)
def test_a_signature_may_only_grow(new, expected):
    old = {"f": {"parameters": parameters(lambda a, b=1, *, c=2: 0)}}

    found = breaks(old, {"f": {"parameters": parameters(new)}})

    assert list(found) == [f"f: {each}" for each in expected]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"fields": ["id", "more"], "required": [], "other": 1}, []),
        ({"fields": []}, ["f: fields lack id"]),
        ({"required": ["-t", "-i"]}, ["f: requires -i"]),
        ({"exit": 1}, ["f: exit was 0, is 1"]),
    ],
)
def test_a_command_may_print_more_and_require_less(change, expected):
    old = {"exit": 0, "fields": ["id"], "required": ["-t"]}

    assert list(breaks({"f": old}, {"f": old | change, "g": old})) == expected
