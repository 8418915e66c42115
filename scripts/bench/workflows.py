"""A chain and a join on SQLite, beside huey. Each task reads the results of those before it."""

from collections.abc import Iterator

from attrs import evolve

from scripts.bench.figures import Figure, at_least
from scripts.bench.race import race
from scripts.bench.settings import Settings
from scripts.bench.sqlite import Outcome, huey, ourselves


def measure(settings: Settings) -> Iterator[Figure]:
    """Race on each shape."""
    for shape, size in (("chain", 100), ("join", 1000)):
        ours = evolve(ourselves()[0], how="", program="flow_buquet.py", arguments=(shape,))
        theirs = evolve(huey(), program="flow_huey.py", arguments=(shape,))
        tasks = max(settings.sized(size), 2)
        outcome = Outcome(tasks, race([ours, theirs], tasks, settings))
        yield outcome.compare(f"{shape} of {tasks:,} / huey", ["all"], ours, theirs, at_least(1))
