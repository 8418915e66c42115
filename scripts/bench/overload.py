"""A worker at twice its capacity: its throughput with a `ttl`, and without one."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from typing import NamedTuple
from unittest import mock

from attrs import evolve

from scripts.bench import urgent
from scripts.bench.figures import Beside, Figure, at_least, at_most
from scripts.bench.race import Contestant
from scripts.bench.s3_site import site
from scripts.bench.settings import Settings

SECONDS = 40
TTL_SECONDS = 6
LATENCY_MS = 80
LOAD = 2

MAX_TASKS_A_SECOND = 16
"""What four threads could run if only the handlers took time."""

MAX_RUNS = 3


class Run(NamedTuple):
    """The figures that a contestant printed without a `ttl`, and with one."""

    plain: dict[str, float]
    with_ttl: dict[str, float]

    @property
    def kept_percent(self) -> float:
        """The throughput with a `ttl`, as a share of the throughput without one."""
        return 100 * self.with_ttl["throughput"] / self.plain["throughput"]


def measure(settings: Settings) -> Iterator[Figure]:
    """Overload a worker on SQLite, where huey takes part too, and one on SeaweedFS."""
    huey_shares = tuple(run.kept_percent for run in _runs(huey, settings))
    beside = Beside(who="huey", version=huey().version, how="expires", unit="%", runs=huey_shares)
    yield from _figures("SQLite", _runs(buquet, settings), beside)

    # The producer is next to the server, since it couldn't submit fast enough from afar.
    with site(LATENCY_MS) as s3, mock.patch.dict(os.environ, s3.near.env):

        def on_s3(*options: str) -> Contestant:
            route = f"--worker-endpoint={s3.server.endpoint}"
            return buquet(f"--url={s3.near.url()}", route, *options)

        runs = _runs(on_s3, settings)
    yield from _figures(f"S3, {LATENCY_MS} ms away", runs)


def _runs(contestant: Callable[..., Contestant], settings: Settings) -> list[Run]:
    """Measure a worker's capacity without a `ttl`, and then send it twice as much with one."""
    seconds = max(settings.sized(SECONDS), 2 * TTL_SECONDS)
    duration = f"--seconds={seconds}"
    runs = []
    for _ in range(min(settings.runs, MAX_RUNS)):
        plain = contestant(duration).run(LOAD * MAX_TASKS_A_SECOND * seconds)
        task_count = round(LOAD * plain["throughput"] * seconds)
        runs.append(Run(plain, contestant(duration, f"--ttl={TTL_SECONDS}").run(task_count)))
    return runs


def _figures(store: str, runs: list[Run], *beside: Beside) -> Iterator[Figure]:
    yield Figure(
        what=f"{store}: throughput without a ttl",
        unit="tasks/s",
        runs=tuple(run.plain["throughput"] for run in runs),
    )
    yield Figure(
        what=f"{store}: arrivals with a ttl",
        unit="tasks/s",
        runs=tuple(run.with_ttl["arrivals"] for run in runs),
    )
    yield Figure(
        what=f"{store}: throughput kept with a ttl",
        unit="%",
        runs=tuple(run.kept_percent for run in runs),
        aim=at_least(95),
        beside=beside,
    )
    yield Figure(
        what=f"{store}: errors in the list of expired tasks",
        unit="tasks",
        runs=tuple(run.with_ttl["unaccounted"] for run in runs),
        aim=at_most(0),
    )


def buquet(*options: str) -> Contestant:
    """Return buquet, with options of `run_overload.py`."""
    return evolve(urgent.buquet(*options), program="run_overload.py")


def huey(*options: str) -> Contestant:
    """Return huey, with options of `run_overload.py`."""
    return evolve(urgent.huey(*options), program="run_overload.py")
