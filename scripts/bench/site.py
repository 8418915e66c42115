"""A web app on one SQLite file, with the working tree, the last release and huey in turn."""

import compileall
import sys
from collections.abc import Iterator
from pathlib import Path

from attrs import frozen

from scripts.bench import disk
from scripts.bench.figures import Aim, Beside, Figure, at_least, at_most, ratios
from scripts.bench.race import Contestant, Times, install, race
from scripts.bench.settings import REPO, Settings, folder
from tests.released import RELEASES
from tests.released.code import unpack

TASKS = 2000
"""How many run flat out. `run_site.py` derives the other sizes from this number."""

RATE = "tasks/s"


@frozen
class Metric:
    """A figure that `run_site.py` prints."""

    what: str
    unit: str = "ms"
    aim: Aim | None = None
    """How many times as good as huey's it should be."""
    release_aim: Aim | None = None
    """What it should be when divided by the last release's."""


METRICS = {
    "rate": Metric("flat out: throughput", RATE, aim=at_least(0.75), release_aim=at_least(1)),
    "submit": Metric("flat out: a submit, p50"),
    "slowest": Metric("flat out: the slowest submit", aim=at_least(2)),
    "full_start": Metric("flat out: start latency, p50"),
    "start": Metric("30 tasks/s: start latency, p50"),
    "worker": Metric("30 tasks/s: two workers' CPU time per task"),
    "idle": Metric("an idle worker's CPU time, of one core", "%", release_aim=at_most(1.5)),
    "trip": Metric("submit, then wait, p50", aim=at_least(1.5)),
    "busy_submit": Metric("CPU-bound backlog: a submit, p99", aim=at_least(1)),
    "string": Metric("CPU time of a submit: string"),
    "dataclass": Metric("CPU time of a submit: dataclass"),
    "model": Metric("CPU time of a submit: pydantic"),
}


def measure(settings: Settings) -> Iterator[Figure]:
    """Say how many times as good as huey's each figure is, and divide some by the release's."""
    yield disk.sync(settings)
    python, version = install("huey", "pydantic")
    huey = Contestant(
        who="huey", program="run_site.py", python=python, version=version, arguments=("huey",)
    )
    ours = buquet_in(REPO, "working tree")
    with folder() as unpacked:
        release = buquet_in(unpack(RELEASES[-1], unpacked), RELEASES[-1])
        # Otherwise, the release's first run would include compiling its modules.
        compileall.compile_dir(unpacked, quiet=1)
        times = race([ours, release, huey], settings.sized(TASKS), settings)
    for name, metric in METRICS.items():
        mine = _beside(ours, times, name)
        released = _beside(release, times, name)
        other = _beside(huey, times, name)
        runs = ratios(mine, other) if metric.unit == RATE else ratios(other, mine)
        beside = (mine, released, other)
        yield Figure(what=metric.what, unit="x", runs=runs, aim=metric.aim, beside=beside)
        if metric.release_aim:
            what = f"{metric.what}, divided by the last release's"
            yield Figure(what=what, unit="x", runs=ratios(mine, released), aim=metric.release_aim)


def buquet_in(package: Path, version: str) -> Contestant:
    """Return the contestant that imports buquet from this folder, and fails if it can't."""
    return Contestant(
        who="buquet",
        how=version,
        version=version,
        program="run_site.py",
        python=Path(sys.executable),
        arguments=("buquet", f"--package={package}"),
    )


def _beside(contestant: Contestant, times: Times, name: str) -> Beside:
    return Beside(
        who=contestant.who,
        how=contestant.how,
        version=contestant.version,
        unit=METRICS[name].unit,
        runs=tuple(run[name] for run in times[contestant.name]),
    )
