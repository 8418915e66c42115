"""SQLite: tasks submitted one by one and many at once, and drained, beside huey."""

import sys
from collections.abc import Iterator, Sequence
from importlib.metadata import version
from pathlib import Path

from attrs import frozen

from scripts.bench import disk
from scripts.bench.figures import Aim, Figure, at_least, ratios
from scripts.bench.race import Contestant, Times, install, race, rate
from scripts.bench.settings import Settings

TASKS = 2000

ENQUEUE = ("submit",)
DRAIN = ("drain",)
BOTH = ("submit", "drain")

SUBMITTERS = 8
"""How many threads submit at a time, where that is what is measured."""

HUEY_WORKERS = 4
"""Of 1, 2, 4 and 8 threads, none did better."""


@frozen
class Outcome:
    """What a race came to."""

    tasks: int
    times: Times

    def compare(
        self,
        what: str,
        parts: Sequence[str],
        ours: Contestant,
        theirs: Contestant,
        aim: Aim | None = None,
    ) -> Figure:
        """Return how many times as fast as the other contestant we are, in some parts."""
        rates = [rate(each, self.times, self.tasks, parts) for each in (ours, theirs)]
        return Figure(what=what, unit="x", runs=ratios(*rates), aim=aim, beside=tuple(rates))


def measure(settings: Settings) -> Iterator[Figure]:
    """Race against huey, which keeps its tasks in a SQLite file, too."""
    yield disk.sync(settings)
    ours, many = ourselves()
    theirs = huey()
    tasks = settings.sized(TASKS)
    outcome = Outcome(tasks, race([ours, theirs, many], tasks, settings))
    yield outcome.compare("submit one by one / huey", ENQUEUE, ours, theirs, at_least(0.75))
    yield outcome.compare("drain of single tasks / huey", DRAIN, ours, theirs, at_least(0.6))
    yield outcome.compare("submit_many and drain / huey", BOTH, many, theirs, at_least(5))
    yield from _on_many_threads(tasks, settings)


def _on_many_threads(tasks: int, settings: Settings) -> Iterator[Figure]:
    ours, theirs = ourselves(submitters=SUBMITTERS)[0], huey(submitters=SUBMITTERS)
    outcome = Outcome(tasks, race([ours, theirs], tasks, settings))
    what = f"submit on {SUBMITTERS} threads / huey on {SUBMITTERS} threads"
    yield outcome.compare(what, ENQUEUE, ours, theirs, at_least(2))


def ourselves(submitters: int = 1) -> tuple[Contestant, Contestant]:
    """Return buquet with single tasks, and with many at once."""

    def contestant(how: str, *arguments: str) -> Contestant:
        return Contestant(
            who="buquet",
            how=how,
            program="run_buquet.py",
            python=Path(sys.executable),
            version=version("buquet"),
            arguments=arguments,
        )

    threads = f"--threads={submitters}"
    return contestant("submit", threads), contestant("submit_many", "--many")


def huey(submitters: int = 1) -> Contestant:
    """Return huey with SQLite's `synchronous=FULL`."""
    python, found = install("huey")
    return Contestant(
        who="huey",
        how="fsync on",
        program="run_huey.py",
        python=python,
        version=found,
        arguments=(f"--workers={HUEY_WORKERS}", f"--threads={submitters}"),
    )
