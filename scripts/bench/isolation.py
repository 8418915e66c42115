"""What `isolate=True` adds to a task, beside what RQ's fork adds to a job.

Each queue drains empty tasks one at a time, with and without a child process. The difference
leaves the store out of the comparison, and includes the start of buquet's child.
"""

import sys
from collections.abc import Iterator
from pathlib import Path

from attrs import evolve

from scripts.bench import redis_server
from scripts.bench.figures import Beside, Figure, at_most, ratios
from scripts.bench.race import Contestant, Times, install, race
from scripts.bench.settings import Settings
from scripts.bench.sqlite import ourselves

TASKS = 2000


def measure(settings: Settings) -> Iterator[Figure]:
    """Race both kinds of worker of both queues."""
    if redis_server.version() is None:
        print("isolation is left out: no redis-server is on PATH.", file=sys.stderr)
        return
    tasks = settings.sized(TASKS)
    threaded = _variant(ourselves()[0], "in a thread", "--worker-threads=1")
    isolated = _variant(threaded, "isolated", "--isolate")
    with redis_server.server() as socket:
        simple = _simple_rq(socket)
        forking = _variant(simple, "forking", "--fork")
        times = race([threaded, isolated, simple, forking], tasks, settings)
    added = _overhead(isolated, threaded, times), _overhead(forking, simple, times)
    what = "overhead of a child process / rq"
    yield Figure(what=what, unit="x", runs=ratios(*added), aim=at_most(0.2), beside=added)


def _simple_rq(socket: Path) -> Contestant:
    python, version = install("rq", "redis", "packaging")
    return Contestant(
        who="rq",
        how="SimpleWorker",
        program="run_rq.py",
        python=python,
        version=f"{version} on Redis {redis_server.version()}",
        arguments=(f"--socket={socket}",),
    )


def _variant(contestant: Contestant, how: str, *arguments: str) -> Contestant:
    return evolve(contestant, how=how, arguments=(*contestant.arguments, *arguments))


def _overhead(slow: Contestant, fast: Contestant, times: Times) -> Beside:
    pairs = zip(times[slow.name], times[fast.name], strict=True)
    runs = tuple(1000 * (one["drain"] - other["drain"]) / one["done"] for one, other in pairs)
    return Beside(who=slow.who, how=slow.how, version=slow.version, unit="ms/task", runs=runs)
