"""The `path` group: what each task costs on SQLite, beside buquet 0.14, huey and the floor."""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from attrs import evolve

from buquet.version import VERSION
from scripts.bench.atomic import BASELINE
from scripts.bench.figures import Aim, Beside, Figure, at_least, at_most, ratios
from scripts.bench.race import Contestant, install, race
from scripts.bench.settings import Settings, folder
from tests.released.code import unpack

TASKS = 2000


class Metric(NamedTuple):
    """One figure of `run_path.py`. Its aim is a ratio to 0.14."""

    key: str
    what: str
    unit: str
    aim: Aim
    has_floor: bool = False


METRICS = (
    Metric("submit", "a submit", "ms", at_most(0.7), has_floor=True),
    Metric("large", "a submit of 5,000 small dicts", "ms", at_most(0.6), has_floor=True),
    Metric("producers", "four producers", "tasks/s", at_least(1.4), has_floor=True),
    Metric("backlog", "a backlog", "tasks/s", at_least(1.4), has_floor=True),
    Metric("beside", "one producer beside a worker", "tasks/s", at_least(1.2), has_floor=True),
    Metric("latency", "start latency at 30 tasks a second", "ms", at_most(0.4)),
    Metric("trip", "a submit and its wait", "ms", at_most(0.35)),
    Metric("light", "CPU time per task at 30 a second", "ms", at_most(0.8)),
    Metric("idle", "CPU time per idle second", "ms", at_most(0.3)),
    Metric("memory", "a worker's memory", "MB", at_most(1.05)),
)


def measure(settings: Settings) -> Iterator[Figure]:
    """Run all contestants in turn, and yield each figure as a ratio to 0.14."""
    python, huey_version = install("huey")
    ours = Contestant(
        who="buquet",
        program="run_path.py",
        python=Path(sys.executable),
        version=VERSION,
        arguments=("buquet",),
    )
    with folder() as home:
        unpack(BASELINE, home)
        contestants = [
            ours,
            evolve(ours, how="0.14", version="0.14", arguments=("buquet", f"--tree={home}")),
            evolve(ours, who="huey", python=python, version=huey_version, arguments=("huey",)),
            evolve(ours, who="floor", version="", arguments=("floor",)),
        ]
        times = race(contestants, max(settings.sized(TASKS), 10), settings)
    for metric in METRICS:
        beside = tuple(
            Beside(
                who=each.who,
                how=each.how,
                version=each.version,
                unit=metric.unit,
                runs=tuple(run[metric.key] for run in times[each.name]),
            )
            for each in contestants
            if metric.has_floor or each.who != "floor"
        )
        what = f"{metric.what} / that of 0.14"
        yield Figure(what=what, unit="x", runs=ratios(*beside[:2]), aim=metric.aim, beside=beside)
