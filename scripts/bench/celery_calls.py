"""One Celery app on the working tree, on the last release, and on Redis, in turns."""

import compileall
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib.metadata import version
from pathlib import Path

from attrs import frozen

from scripts.bench.django_stores import Stores, missing
from scripts.bench.figures import Aim, Beside, Figure, at_least, at_most, ratios
from scripts.bench.race import PROGRAMS
from scripts.bench.settings import REPO, Settings, folder
from tests.released import RELEASES
from tests.released.code import unpack

STORES = {"sqlite": "SQLite", "postgres": "PostgreSQL"}
TREE = "working tree"
RATE = "calls/s"


@frozen
class Row:
    """One way to run the app."""

    store: str
    version: str
    package: Path = REPO


@frozen
class Metric:
    """A figure that `run_celery.py` prints, and what it should be."""

    what: str
    unit: str = "ms"
    aims: tuple[Aim | None, Aim | None] = (None, None)
    """For SQLite and for PostgreSQL."""
    by_redis: Aim | None = None
    """What it should be when divided by that on Redis."""
    by_release: Aim | None = None


METRICS = {
    "delay": Metric("a delay()"),
    "trip": Metric("a round trip"),
    "busy_trip": Metric("a round trip beside a busy process"),
    "late": Metric("from the end of a 1 s task to get()", aims=(at_most(40), at_most(100))),
    "waiting": Metric("a waiting client's CPU time, of one core", "%", (at_most(5), at_most(5))),
    "progress": Metric("the age of progress, p50"),
    "oldest_progress": Metric("the age of progress, at most", aims=(at_most(300), at_most(300))),
    "whole_rate": Metric("empty calls, sent and awaited", RATE, by_release=at_least(1)),
    "rate": Metric("empty calls in a backlog", RATE, by_release=at_least(1)),
    "slow_rate": Metric("calls of 50 ms", RATE, by_redis=at_least(1)),
    "send_10": Metric("sending a group of 10"),
    "send_100": Metric("sending a group of 100", by_redis=at_most(0.5)),
    "send_1000": Metric("sending a group of 1,000", by_redis=at_most(0.5)),
    **{
        f"{shape}_{size}": Metric(f"a {shape} of {size:,}")
        for shape in ("group", "chord", "chain")
        for size in (10, 100, 1000)
    },
    "chain_10": Metric("a chain of 10", by_release=at_most(1)),
    "memory": Metric("the worker's memory, PSS", "MB"),
}


def run(
    row: Row, stores: Stores, processes: int, trials: Sequence[str], part: float
) -> dict[str, float]:
    """Run some trials on an empty store, and return their figures."""
    command = [sys.executable, PROGRAMS / "run_celery.py", str(processes), str(part)]
    with folder() as where, stores.empty(row.store, where) as url:
        environment = os.environ | {
            "BENCH_URL": url.replace("unix:", "redis+socket:"),
            "PYTHONPATH": os.pathsep.join([str(row.package), str(PROGRAMS)]),
        }
        done = subprocess.run(
            [*command, *trials], cwd=where, env=environment, stdout=subprocess.PIPE, check=False
        )
        if done.returncode:
            raise RuntimeError(f"{row} broke off:\n{(where / 'worker.log').read_text()}")
    figures: dict[str, float] = json.loads(done.stdout)
    return figures


def compare(settings: Settings, *, processes: int, trials: Sequence[str]) -> Iterator[Figure]:
    """Run the trials on each row in turn, and yield the working tree's figures for each store."""
    if reason := missing("redis") or missing("postgres"):
        raise RuntimeError(reason)
    with folder() as unpacked, Stores() as stores:
        unpack(RELEASES[-1], unpacked)
        compileall.compile_dir(unpacked, quiet=1)  # or its first run would include that
        redis = Row("redis", version("celery"))
        ours = {store: Row(store, TREE) for store in STORES}
        released = {store: Row(store, RELEASES[-1], unpacked) for store in STORES}
        runs: dict[Row, list[dict[str, float]]] = {
            row: [] for row in (*ours.values(), *released.values(), redis)
        }
        for number in range(settings.runs):
            for row, found in runs.items():
                print(f"run {number + 1}: {row.version} on {row.store}", file=sys.stderr)
                found.append(run(row, stores, processes, trials, settings.part))
    for name in filter(runs[redis][0].__contains__, METRICS):
        besides = {row: _beside(row, found, name) for row, found in runs.items()}
        for store in STORES:
            rows = (ours[store], released[store], redis)
            yield from _figures(METRICS[name], store, *map(besides.__getitem__, rows))


def _beside(row: Row, runs: Sequence[dict[str, float]], name: str) -> Beside:
    who, how = ("celery", "Redis") if row.store == "redis" else ("buquet", row.version)
    values = tuple(each[name] for each in runs)
    return Beside(who=who, how=how, version=row.version, unit=METRICS[name].unit, runs=values)


def _figures(
    metric: Metric, store: str, ours: Beside, release: Beside, redis: Beside
) -> Iterator[Figure]:
    what = f"{STORES[store]}: {metric.what}"
    aim = dict(zip(STORES, metric.aims, strict=True))[store]
    yield Figure(what=what, unit=metric.unit, runs=ours.runs, aim=aim, beside=(release, redis))
    for other, name, aim in (
        (release, "the last release's", metric.by_release),
        (redis, "that on Redis", metric.by_redis),
    ):
        if aim:
            yield Figure(what=f"{what} / {name}", unit="x", runs=ratios(ours, other), aim=aim)


PARTS: dict[str, Callable[[Settings], Iterator[Figure]]] = {
    "celery.calls": partial(
        compare, processes=2, trials=["waits", "empty_calls", "sends", "canvas_10", "canvas_100"]
    ),
    "celery.large": partial(compare, processes=2, trials=["canvas_1000"]),
    "celery.slow": partial(compare, processes=8, trials=["slow_calls"]),
}


def measure(settings: Settings) -> Iterator[Figure]:
    """Measure all parts."""
    for part in PARTS.values():
        yield from part(settings)
