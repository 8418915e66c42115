"""Writes seeded payloads to the queue at `PAYLOADS_QUEUE`, and prints what it finds there."""

import json
import os
import random
import struct
import sys
from collections import OrderedDict, namedtuple
from enum import IntEnum, StrEnum
from math import isfinite

from buquet import Worker, connect

COUNT = 150

FLOATS = [0.0, -0.0, 0.1, 1e15, 1e16, 1e22, 1.25e100, 1e-5, 1.5e-7, 5e-324, 1.7976931348623157e308]
INTEGERS = [0, -1, 2**53 + 1, 2**63, -(2**63) - 1, 2**64, 10**30, -(10**4299)]
TEXTS = ["", "null", "1e+22", 'a "b" \\ /', "\x00\x1f\x7f\n\t", "żółć \u2028 😀", "x" * 70_000]

Color = StrEnum("Color", ["RED"])
Level = IntEnum("Level", ["LOW"])
Pair = namedtuple("Pair", "left right")


class Text(str):
    __slots__ = ()


class Number(float):
    pass


SUBCLASSED = [Color.RED, Level.LOW, Text("text"), Number(1e22), Pair(1, 2), OrderedDict(b=1, a=2)]


def draw(chance, depth=0):
    match chance.randrange(6 if depth > 2 else 9):
        case 0:
            return chance.choice([None, True, False, *SUBCLASSED])
        case 1:
            return chance.choice(INTEGERS)
        case 2:
            return chance.choice(FLOATS)
        case 3:
            [number] = struct.unpack("d", chance.randbytes(8))
            return number if isfinite(number) else 0.5
        case 4 | 5:
            return chance.choice(TEXTS)
        case 6:
            return [draw(chance, depth + 1) for _ in range(chance.randrange(4))]
    names = chance.sample(TEXTS[:-1], chance.randrange(4))
    return {name: draw(chance, depth + 1) for name in names}


def inputs():
    return [{"seed": seed, "value": draw(random.Random(seed))} for seed in range(COUNT)]


def submit_all(queue):
    """Submit each input under both kinds of key. Return the ids, which derive from the keys."""
    tasks = []
    for input in inputs():
        tasks.append(queue.submit("echo", input, unique=True, unique_for=3600))
        tasks.append(queue.submit("other", input, idempotency_key=f"żółć {input['seed']}"))
    return [task.id for task in tasks]


def seeds_found(queue, **filters):
    return sorted(task.input["seed"] for task in queue.list(task_type="echo", **filters))


def search(queue):
    """Return the seeds that searches find, for every spelling of the numbers and texts."""
    found = {}
    for value in [*FLOATS, *INTEGERS[:-1], *TEXTS[1:-1]]:
        text = json.dumps(value)
        for spelling in (text, text.replace("e+", "e")):
            found[spelling] = seeds_found(queue, input=spelling)
        found[f"value={text}"] = seeds_found(queue, input={"value": value})
    return found


def main():
    with connect(path=os.environ["PAYLOADS_QUEUE"]) as queue:
        ids = submit_all(queue)
        worker = Worker(queue)
        worker.task("echo")(lambda input: input)
        worker.drain()
        # Unlike `==`, `repr` tells 1 from 1.0, and 0.0 from -0.0.
        stored = [repr((task.input, task.output)) for task in map(queue.get, ids)]
        count = len(list(queue.list()))
        record = {"ids": ids, "stored": stored, "count": count, "found": search(queue)}
    json.dump(record, sys.stdout)


if __name__ == "__main__":
    main()
