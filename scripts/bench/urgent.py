"""Urgent tasks beside a backlog on SQLite, beside huey: deadlines met, and waits."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from attrs import evolve, frozen

from scripts.bench.figures import Aim, Beside, Figure, at_least, at_most
from scripts.bench.race import Contestant, Times, install, race
from scripts.bench.settings import Settings
from scripts.bench.sqlite import ourselves

CODES = 300
"""How many login codes arrive beside the videos, at three a second."""
BESIDE_VIDEOS = ("--backlog=200", "--takes=20", "--ttl=20")

PRIORITY_TASKS = 60
"""How many tasks of a higher priority arrive. The smallest backlog must outlast them."""
BACKLOGS = (900, 6000, 100_000)
PRIORITY = "--priority=9"

IMPORT_TASKS = 1500
"""huey must finish them within the patience of the race, since all other tasks wait for that."""


@frozen
class Results:
    """What the contestants of a race have printed. The first contestant is buquet."""

    contestants: Sequence[Contestant]
    times: Times

    def figure(self, name: str, what: str, unit: str, aim: Aim | None = None) -> Figure:
        """Return one of buquet's figures, with those of the others beside it."""
        ours, *theirs = (
            Beside(
                who=contestant.who,
                how=contestant.how,
                version=contestant.version,
                unit=unit,
                runs=tuple(run[name] for run in self.times[contestant.name]),
            )
            for contestant in self.contestants
        )
        return Figure(what=what, unit=unit, runs=ours.runs, aim=aim, beside=tuple(theirs))


def measure(settings: Settings) -> Iterator[Figure]:
    """Run each case once: it takes long, and its figures are of many tasks already."""
    once = evolve(settings, runs=1)
    yield from _deadlines(once)
    for backlog in BACKLOGS:
        yield from _waits(backlog, once)
    yield from _tenants(once)


def _deadlines(settings: Settings) -> Iterator[Figure]:
    contestants = [
        buquet(*BESIDE_VIDEOS),
        huey(*BESIDE_VIDEOS, how="expires"),
        huey(*BESIDE_VIDEOS, PRIORITY, how="expires and priority"),
    ]
    results = Results(contestants, race(contestants, settings.sized(CODES), settings))
    yield results.figure("met", "codes beside videos: deadlines met", "%", at_least(100))
    yield results.figure("bulk", "codes beside videos: videos done", "tasks")


def _waits(backlog: int, settings: Settings) -> Iterator[Figure]:
    size = max(settings.sized(backlog), min(BACKLOGS))
    options = (f"--backlog={size}", "--takes=0.3", PRIORITY)
    contestants = [buquet(*options), huey(*options)]
    results = Results(contestants, race(contestants, settings.sized(PRIORITY_TASKS), settings))
    case = f"a priority behind {size:,}"
    yield results.figure("p50", f"{case}: wait, p50", "s", at_most(0.05))
    yield results.figure("p95", f"{case}: wait, p95", "s")
    yield results.figure("cpu", f"{case}: worker's CPU time", "s")


def _tenants(settings: Settings) -> Iterator[Figure]:
    size = max(settings.sized(IMPORT_TASKS), min(BACKLOGS))
    options = (f"--backlog={size}", "--takes=0.3")
    contestants = [buquet(*options, "--fair"), huey(*options)]
    results = Results(contestants, race(contestants, settings.sized(PRIORITY_TASKS), settings))
    case = f"other customers beside an import of {size:,}"
    yield results.figure("p50", f"{case}: wait, p50", "s")
    yield results.figure("p95", f"{case}: wait, p95", "s", at_most(1))
    yield results.figure("bulk", f"{case}: its tasks done", "tasks")
    yield results.figure("cpu", f"{case}: worker's CPU time", "s")


def buquet(*options: str) -> Contestant:
    """Return buquet, with options of `run_urgent.py`."""
    return evolve(ourselves()[0], how="", program="run_urgent.py", arguments=("buquet", *options))


def huey(*options: str, how: str = "") -> Contestant:
    """Return huey, with options of `run_urgent.py`."""
    python, version = install("huey", "pydantic")  # the program imports `run_site.py`
    return Contestant(
        who="huey",
        how=how,
        program="run_urgent.py",
        python=python,
        version=version,
        arguments=("huey", *options),
    )
