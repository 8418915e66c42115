"""Urgent tasks beside a backlog on SQLite, beside huey: deadlines met, and waits."""

from collections.abc import Iterator, Sequence

from attrs import evolve, frozen

from scripts.bench.figures import Aim, Beside, Figure, at_least, at_most
from scripts.bench.race import Contestant, Times, install, race
from scripts.bench.settings import Settings
from scripts.bench.sqlite import ourselves

CODES = 300
"""How many login codes arrive beside the videos, at three a second."""
BESIDE_VIDEOS = ("--backlog=200", "--takes=20", "--ttl=20")
PRIORITY = "--priority=9"

OTHER_CUSTOMERS_TASKS = 60
SMALLEST_IMPORT = 900
"""Even with `--part`, the import must outlast the other customers' tasks."""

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
    """Run both parts of the group."""
    yield from measure_deadlines(settings)
    yield from _tenants(settings)


def measure_deadlines(settings: Settings) -> Iterator[Figure]:
    """Measure how many login codes start in time during a backlog of videos."""
    contestants = [
        buquet(*BESIDE_VIDEOS),
        huey(*BESIDE_VIDEOS, how="expires"),
        huey(*BESIDE_VIDEOS, PRIORITY, how="expires and priority"),
    ]
    results = Results(contestants, race(contestants, settings.sized(CODES), settings))
    yield results.figure("met", "codes beside videos: deadlines met", "%", at_least(100))
    yield results.figure("bulk", "codes beside videos: videos done", "tasks")


def _tenants(settings: Settings) -> Iterator[Figure]:
    size = max(settings.sized(IMPORT_TASKS), SMALLEST_IMPORT)
    options = (f"--backlog={size}", "--takes=0.3")
    contestants = [buquet(*options, "--fair"), huey(*options)]
    # One race is enough: it takes long, and its figures are of many tasks already.
    tasks = settings.sized(OTHER_CUSTOMERS_TASKS)
    results = Results(contestants, race(contestants, tasks, evolve(settings, runs=1)))
    case = f"other customers beside an import of {size:,}"
    yield results.figure("p50", f"{case}: wait, p50", "s")
    yield results.figure("p95", f"{case}: wait, p95", "s", at_most(1))
    yield results.figure("bulk", f"{case}: its tasks done", "tasks")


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
