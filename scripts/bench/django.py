"""One Django project on each of the queues that its owner might choose."""

import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial

from scripts.bench import disk
from scripts.bench.django_project import Project, deployed
from scripts.bench.django_rows import CONCURRENCY, ROWS, STORES, Row, installed
from scripts.bench.django_stores import Stores, missing
from scripts.bench.django_trials import kill_and_replace, speed_trial
from scripts.bench.figures import Beside, Figure
from scripts.bench.report import number
from scripts.bench.settings import Settings

QUIET_TASKS = 15
BUSY_TASKS = 1000

RECOVERY_PATIENCE_SECONDS = 180
"""RQ only counts a job as abandoned after 90 seconds, and looks for such jobs now and then."""

Columns = dict[str, tuple[str, str]]
"""The title and unit of each field of a trial's result."""

SPEED_COLUMNS: Columns = {
    "tasks_per_second": ("throughput", "tasks/s"),
    "latency_ms": ("start latency at 1 task/s, p50", "ms"),
    "memory_mb": ("workers' memory", "MB"),
}

Trial = Callable[[Sequence[Row], Stores, Settings], Iterator[Figure]]


def speed(rows: Sequence[Row], stores: Stores, settings: Settings) -> Iterator[Figure]:
    """Measure each row's throughput, start latency and memory."""
    trial = partial(
        speed_trial, quiet_tasks=settings.sized(QUIET_TASKS), busy_tasks=settings.sized(BUSY_TASKS)
    )
    return in_turns(rows, stores, settings, trial=trial, columns=SPEED_COLUMNS)


def in_turns(
    rows: Sequence[Row],
    stores: Stores,
    settings: Settings,
    *,
    trial: Callable[[Project], object],
    columns: Columns,
) -> Iterator[Figure]:
    """Measure the rows in turn, so that whatever disturbs the machine disturbs them all."""
    yield disk.sync(settings)
    results: dict[Row, list[object]] = {row: [] for row in rows}
    loads = []
    for run in range(1, settings.runs + 1):
        for row in rows:
            with deployed(row, stores) as project:
                result = trial(project)
            summary = _summary(result, columns)
            print(f"run {run} of {settings.runs}: {row.name}: {summary}", file=sys.stderr)
            results[row].append(result)
            loads.append(os.getloadavg()[0])
    for field, (title, unit) in columns.items():
        cells = []
        for row in rows:
            runs = [getattr(result, field) for result in results[row]]
            note = row.queue.note if field == "tasks_per_second" else ""
            cells.append(_cell(row, unit, runs, note))
        yield _column(title, cells)
    yield Figure(what="load average after each trial", unit="", runs=tuple(loads))


def kill(rows: Sequence[Row], stores: Stores, settings: Settings) -> Iterator[Figure]:
    """Kill each row's workers once. The rows then wait for their tasks at the same time."""
    patience = settings.sized(RECOVERY_PATIENCE_SECONDS)
    cells = []
    with ExitStack() as projects:
        kills = {}
        for row in rows:
            print(f"killing the workers of {row.name}", file=sys.stderr)
            project = projects.enter_context(deployed(row, stores))
            kills[row] = kill_and_replace(project)
        print(f"waiting up to {patience} s for their tasks", file=sys.stderr)
        for row in rows:
            delays = kills[row].recovery_seconds(patience)
            note = f"the last after {number(max(delays))} s" if delays else ""
            cells.append(_cell(row, f"of {CONCURRENCY}", [len(delays)], note))
    yield _column(f"tasks finished within {patience} s of a kill", cells)


TRIALS: dict[str, Trial] = {"speed": speed, "kill": kill}


def measure(
    settings: Settings,
    rows: Sequence[Row] = ROWS,
    trials: Sequence[Trial] = (speed, kill),
) -> Iterator[Figure]:
    """Run the trials on the chosen rows whose server is installed."""
    if settings.queues:
        rows = [row for row in rows if row.queue.package in settings.queues]
    available = []
    for row in rows:
        if reason := missing(row.store):
            print(f"{row.name} is left out. {reason}", file=sys.stderr)
        else:
            installed(row.queue)  # or pip would run during another row's kill trial
            available.append(row)
    if not available:
        print("No row is left to measure.", file=sys.stderr)
        return
    with Stores() as stores:
        for trial in trials:
            yield from trial(available, stores, settings)


def parts() -> dict[str, Callable[[Settings], Iterator[Figure]]]:
    """Return the parts of the group by name: `django.TRIAL[.STORE[.QUEUE]]`."""
    named = {}
    for trial_name, trial in TRIALS.items():
        prefix = f"django.{trial_name}"
        run = partial(measure, trials=[trial])
        named[prefix] = run
        for store in STORES:
            rows = [row for row in ROWS if row.store == store]
            named[f"{prefix}.{store}"] = partial(run, rows=rows)
        for row in ROWS:
            named[f"{prefix}.{row.key}"] = partial(run, rows=[row])
    return named


def _summary(result: object, columns: Columns) -> str:
    return ", ".join(
        f"{number(getattr(result, field))} {unit}" for field, (_, unit) in columns.items()
    )


def _cell(row: Row, unit: str, runs: Sequence[float], note: str = "") -> Beside:
    _, version = installed(row.queue)
    return Beside(
        who=row.queue.package, how=row.how, version=version, unit=unit, runs=tuple(runs), note=note
    )


def _column(title: str, cells: Sequence[Beside]) -> Figure:
    """Return the first row's figure, with all the rows beside it."""
    first = cells[0]
    what = f"{title} ({first.name})"
    return Figure(what=what, unit=first.unit, runs=first.runs, beside=tuple(cells))
