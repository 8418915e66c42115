"""CPU-bound tasks: threads on free-threaded Python, against processes."""

import hashlib
import shutil
import sys
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path

from attrs import evolve

from buquet.version import VERSION
from scripts.bench.cores_trial import Result, Row, trial
from scripts.bench.django_stores import missing as missing_server
from scripts.bench.figures import Beside, Figure, at_least, at_most, ratios
from scripts.bench.race import HOME, environment_with, installed_version
from scripts.bench.report import number
from scripts.bench.settings import REPO, Settings
from scripts.python314.rewrite import copy_tree

TASKS = 100

# conda-forge has no free-threaded 3.15, so all rows use 3.14, with a rewritten copy of buquet.
TREE = HOME / "python314"
FREE_THREADED = "python3.14t"
REGULAR = "python3.14"
CONDA_PACKAGES = {FREE_THREADED: "python-freethreading=3.14", REGULAR: "python=3.14"}

BUQUET = ("-m", "buquet", "worker", "with_buquet:worker")
CELERY = ("-m", "celery", "--app=with_celery", "worker", "--concurrency=2")
POTATOQ = ("-m", "potatoq", "--app=with_potatoq", "worker")

ONE_THREAD = Row(
    package="buquet",
    interpreter=FREE_THREADED,
    pool="1 thread",
    worker=(*BUQUET, "--threads=1"),
    concurrency=1,
)
TWO_THREADS = Row(
    package="buquet", interpreter=FREE_THREADED, pool="2 threads", worker=(*BUQUET, "--threads=2")
)
TWO_PROCESSES = evolve(
    TWO_THREADS, pool="2 processes", worker=(*BUQUET, "--processes=2", "--threads=1")
)
REGULAR_PROCESSES = evolve(TWO_PROCESSES, interpreter=REGULAR)

ROWS = (
    ONE_THREAD,
    TWO_THREADS,
    TWO_PROCESSES,
    REGULAR_PROCESSES,
    evolve(TWO_THREADS, package="celery", worker=(*CELERY, "--pool=threads")),
    evolve(REGULAR_PROCESSES, package="celery", worker=(*CELERY, "--pool=prefork")),
    evolve(TWO_THREADS, package="potatoq", worker=(*POTATOQ, "--concurrency=1", "--threads=2")),
    evolve(REGULAR_PROCESSES, package="potatoq", worker=(*POTATOQ, "--concurrency=2")),
)

COLUMNS = {
    "tasks_per_second": ("throughput", "tasks/s"),
    "rss_mb": ("memory, RSS", "MB"),
    "pss_mb": ("memory, PSS", "MB"),
    "percent_without_gil": ("tasks that ran without the GIL", "%"),
}
"""The title and unit of each field of `Result`."""


def measure(settings: Settings) -> Iterator[Figure]:
    """Measure the rows in turn, so that whatever disturbs the machine disturbs them all."""
    for interpreter, conda_package in CONDA_PACKAGES.items():
        if shutil.which(interpreter) is None:
            build = interpreter.removeprefix("python")
            print(
                f"cores: skipped. There is no {interpreter} on PATH: install conda-forge's "
                f"{conda_package}, or run `uv python install {build}`.",
                file=sys.stderr,
            )
            return
    copy_tree(TREE)
    results: dict[Row, list[Result]] = {}
    for row in ROWS:
        if row.needs_redis and (reason := missing_server("redis")):
            print(f"{row.name} is left out. {reason}", file=sys.stderr)
        else:
            installed(row.package, row.interpreter)
            results[row] = []
    task_count = max(settings.sized(TASKS), 10)  # or one process could prefetch the whole backlog
    for run in range(1, settings.runs + 1):
        for row, own_results in results.items():
            python, _ = installed(row.package, row.interpreter)
            result = trial(row, python, task_count, TREE)
            print(f"run {run} of {settings.runs}: {row.name}: {_summary(result)}", file=sys.stderr)
            own_results.append(result)
    yield from figures(results)


def figures(results: Mapping[Row, Sequence[Result]]) -> Iterator[Figure]:
    """Yield buquet's two ratios, and then each column with all the rows."""
    speed = _cells(results, "tasks_per_second")
    yield Figure(
        what="throughput of 2 threads / 1 thread",
        unit="x",
        runs=ratios(speed[TWO_THREADS], speed[ONE_THREAD]),
        aim=at_least(1.9),
        note="it must be at least 1.6",
    )
    memory = _cells(results, "rss_mb")
    yield Figure(
        what="RSS of 2 threads / 2 processes, same build",
        unit="x",
        runs=ratios(memory[TWO_THREADS], memory[TWO_PROCESSES]),
        aim=at_most(0.5),
    )
    for field, (title, unit) in COLUMNS.items():
        cells = _cells(results, field)
        yield Figure(
            what=f"{title} ({TWO_THREADS.name})",
            unit=unit,
            runs=cells[TWO_THREADS].runs,
            aim=at_least(100) if field == "percent_without_gil" else None,
            beside=tuple(cells.values()),
        )


@cache
def installed(package: str, interpreter: str) -> tuple[Path, str]:
    """Return a Python of this build that can run the queue, and the queue's version."""
    if package != "buquet":
        requirement = "celery[redis]" if package == "celery" else package
        python = environment_with([requirement], f"{interpreter}-{package}", interpreter)
        return python, installed_version(python, package)
    # buquet itself is imported from `TREE`. If its dependencies change, so does the name.
    project = tomllib.loads((REPO / "pyproject.toml").read_text("utf-8"))["project"]
    digest = hashlib.sha256(" ".join(project["dependencies"]).encode()).hexdigest()[:8]
    name = f"{interpreter}-buquet-{digest}"
    return environment_with(project["dependencies"], name, interpreter), VERSION


def _cells(results: Mapping[Row, Sequence[Result]], field: str) -> dict[Row, Beside]:
    _, unit = COLUMNS[field]
    cells = {}
    for row, own_results in results.items():
        _, version = installed(row.package, row.interpreter)
        runs = tuple(getattr(result, field) for result in own_results)
        cells[row] = Beside(who=row.package, how=row.how, version=version, unit=unit, runs=runs)
    return cells


def _summary(result: Result) -> str:
    return (
        f"{number(result.tasks_per_second)} tasks/s, {number(result.rss_mb)} MB, "
        f"{number(result.percent_without_gil)}% without the GIL"
    )
