"""A program that was written against a release works with this code."""

import json
import pickle
import re

import pytest

from buquet import TaskNotFound, Worker, connect
from buquet.testing import FakeClock
from tests.released.code import record
from tests.released.compatibility import breaks
from tests.released.differences import apply, difference, load_surfaces
from tests.released.record_surface import parameters

ALLOWED = {
    r"\S+: buquet(\.worker)?\.Worker\.__init__: default of poll_min was .*, is None": (
        "None lets the worker choose the pause to suit its fleet. A given value still holds."
    ),
    r"0edb16a: buquet worker jobs:worker --burst --types flaky: exit was 0, is 7": (
        "The first two releases disagree on a burst that leaves a retry. The later one counts."
    ),
    r"0edb16a: buquet (stats|sweep.*): fields lack \S+\.slow\.oldest_due_at:string": (
        "It is null if no task waits. The first release counted running tasks as waiting."
    ),
    r"0edb16a: \S+\.(Queue\.replay|Worker\.task): default of \w+ was \S+, is \.\.\.": (
        "These moved into **options, where no signature shows a default. See the test below."
    ),
    r"0edb16a: \S+\.FakeClock\.advance: seconds can't be passed as before": (
        "It can, though by name it arrives in **more. See the test below."
    ),
    r"\S+: \S+\.S3Store\.__init__: default of threads was 1000, is 1008": (
        "The connection pool only grew."
    ),
    r"0edb16a: \S+\.SqliteStore\.__init__: filesystem can't be passed as before": (
        "A seam for our own tests, which neither connect() nor the docs offered."
    ),
}
"""Deliberate changes, as patterns of what `breaks` reports, each with its reason."""


def test_nothing_released_is_removed_or_changed():
    today = json.loads(record("record_surface"))

    found = [
        f"{release}: {line}"
        for release, surface in load_surfaces().items()
        for section, old in surface.items()
        for line in breaks(old, today[section])
        if not any(re.fullmatch(pattern, f"{release}: {line}") for pattern in ALLOWED)
    ]

    assert not found, "\n".join(found)


def test_a_surface_is_rebuilt_from_its_difference():
    old = {"python": {"kept": 1, "changed": 1, "removed": 1}, "metrics": {"kept": 1}}
    new = {"python": {"kept": 1, "changed": 2, "added": None}, "metrics": {"kept": 1}, "cli": {}}

    changes = difference(old, new)

    assert changes == {"python": {"changed": 2, "removed": "<removed>", "added": None}, "cli": {}}
    assert apply(old, changes) == new


def test_calls_of_the_first_release_work_where_signatures_cannot_tell():
    clock = FakeClock()
    queue = connect("memory:", clock=clock)
    worker = Worker(queue)
    worker.task("job", timeout_seconds=300.0, concurrency=None, rate=None)(lambda input: "done")
    task = queue.cancel(queue.submit("job", ttl_seconds=60).id)

    clock.advance(1)
    clock.advance(seconds=2)
    replayed = queue.replay(task.id, ttl=None, ttl_seconds=None, expires_at=None)
    worker.drain()

    assert (replayed.updated_at - task.created_at).total_seconds() == 3
    assert replayed.expires_at == task.expires_at
    assert queue.get(task.id).result() == "done"


def test_an_error_about_a_task_keeps_further_arguments():
    error = pickle.loads(pickle.dumps(TaskNotFound("id", "more")))

    assert (error.task_id, error.args) == ("id", ("id", "more"))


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
