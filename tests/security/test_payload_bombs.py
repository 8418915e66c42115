"""What is small in memory and without end as JSON is refused at once."""

import json
import subprocess
import sys
from typing import Any

import pytest

from buquet import PayloadTooLarge, TaskStatus
from buquet.core.payload import Walk, check
from tests.support.helpers import World


def doubled(value: Any, times: int) -> Any:
    for _ in range(times):
        value = [value, value]
    return value


def doubled_in_objects(times: int) -> Any:
    value: Any = 0
    for _ in range(times):
        value = {"a": value, "b": value}
    return value


TEXT = "x" * 200_000
BOMBS = {
    "lists that hold a list twice": doubled([0], 99),
    "empty lists that hold a list twice": doubled([], 99),
    "tuples": doubled((None,), 99),
    "objects that hold an object twice": doubled_in_objects(99),
    "a long text, thousands of times": [TEXT] * 100_000,
    "a long name, thousands of times": [{TEXT: 0}] * 100_000,
    "a long number, thousands of times": [10**4299] * 100_000,
    "a long text that is not ASCII, thousands of times": ["é" * 200_000] * 100_000,
}


@pytest.mark.parametrize("what", BOMBS)
@pytest.mark.timeout(20)
def test_a_payload_that_grows_without_end_is_refused_where_it_passes_the_limit(what: str) -> None:
    with pytest.raises(PayloadTooLarge, match="input is at least"):
        check(BOMBS[what], "input")


@pytest.mark.timeout(20)
def test_a_handler_that_returns_a_bomb_fails_and_the_worker_goes_on() -> None:
    world = World()
    queue, worker = world.queue(), world.worker()
    worker.task("bomb")(lambda input: doubled([0], 99))
    bomb, other = queue.submit("bomb"), queue.submit("ok")

    worker.drain()

    assert "PermanentError: output is at least" in (queue.get(bomb.id).last_error or "")
    assert queue.get(other.id).status is TaskStatus.COMPLETED


@pytest.mark.parametrize("value", [7, 8, 9, 10, 15, 16, 99, 100, 127, 128, 255, 256, 999, 10**50])
def test_size_estimate_never_exceeds_json_size(value: int) -> None:
    """So nothing that fits is refused."""
    payload = [value] * 1000

    _, least, _ = Walk("input")._write(payload, 0)

    assert least <= len(json.dumps(payload, separators=(",", ":")))


UNDER_A_MEMORY_CAP = """
import resource
from uuid import UUID
from buquet import PayloadTooLarge, Registry, connect

resource.setrlimit(resource.RLIMIT_AS, (2**31, 2**31))
tasks = Registry()
tasks.bind(connect("memory:"))
value = {value}
before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
for annotation in (object, {annotation}):
    def keep(value: annotation): ...

    try:
        tasks.task(annotation.__name__)(keep).submit(value)
    except PayloadTooLarge:
        print((resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) // 1000)
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("value", "annotation"),
    [("bytes(700 * 2**20)", "bytes"), ("[UUID(int=1)] * 2_000_000", "list[UUID]")],
)
def test_huge_typed_value_is_refused_before_it_is_converted(value: str, annotation: str) -> None:
    program = UNDER_A_MEMORY_CAP.format(value=value, annotation=annotation)

    printed = subprocess.check_output([sys.executable, "-c", program], text=True)

    assert [int(megabytes) < 100 for megabytes in printed.split()] == [True, True]
