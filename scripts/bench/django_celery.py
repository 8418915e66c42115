"""The part of the `django` group that checks the aims for Celery apps on buquet."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from attrs import evolve

from scripts.bench import django
from scripts.bench.django_rows import BUQUET, CELERY_API, CELERY_PREFORK, CONCURRENCY, Queue, Row
from scripts.bench.django_stores import Stores
from scripts.bench.django_trials import burst_trial
from scripts.bench.figures import Aim, Figure, at_least, ratios
from scripts.bench.settings import Settings

PROCESSES = os.cpu_count() or 1
"""Celery's default worker has a process for each core."""

COLUMNS: django.Columns = {
    "tasks_per_second": ("throughput", "tasks/s"),
    "cpu_ms": ("workers' CPU time per task", "ms"),
    "memory_mb": ("workers' memory", "MB"),
}

Pair = tuple[Row, Row]
"""A row that uses Celery's API on buquet, and the row to compare its throughput with."""


def with_workers(queue: Queue, *, processes: int, threads: int) -> Queue:
    """Return one of buquet's queues with other numbers of processes and threads."""
    api = "native" if queue == BUQUET else queue.pool
    return evolve(
        queue,
        worker=(*BUQUET.worker, f"--processes={processes}", f"--threads={threads}"),
        concurrency=processes * threads,
        pool=f"{api}, processes={processes}, threads={threads}",
    )


def beside_default_worker() -> list[Pair]:
    """Compare with Celery on Redis when it has no settings but the broker's URL."""
    default = evolve(
        CELERY_PREFORK,
        concurrency=PROCESSES,
        pool=f"defaults, processes={PROCESSES}",
        is_tuned=False,
    )
    ours = with_workers(CELERY_API, processes=PROCESSES, threads=1)
    return [(Row(store, ours), Row("redis", default)) for store in ("sqlite", "postgres")]


def beside_native_tasks() -> list[Pair]:
    """Compare with buquet's own tasks, in one process with the same number of threads."""
    pairs = []
    for threads in (1, CONCURRENCY):
        ours = with_workers(CELERY_API, processes=1, threads=threads)
        native = with_workers(BUQUET, processes=1, threads=threads)
        pairs.append((Row("sqlite", ours), Row("sqlite", native)))
    return pairs


def compare(
    rows: Sequence[Row], stores: Stores, settings: Settings, *, pairs: Sequence[Pair], aim: Aim
) -> Iterator[Figure]:
    """Run the burst trial, and then give the ratio of each pair's throughputs, run by run."""
    trial = partial(burst_trial, tasks=settings.sized(django.BUSY_TASKS))
    figures = list(django.in_turns(rows, stores, settings, trial=trial, columns=COLUMNS))
    yield from figures
    title, unit = COLUMNS["tasks_per_second"]
    [column] = (figure for figure in figures if figure.unit == unit)
    throughputs = dict(zip(rows, column.beside, strict=True))
    for ours, theirs in pairs:
        if ours in throughputs and theirs in throughputs:
            runs = ratios(throughputs[ours], throughputs[theirs])
            yield Figure(
                what=f"{title} of {ours.name} / {theirs.name}", unit="x", runs=runs, aim=aim
            )


def parts() -> dict[str, Callable[[Settings], Iterator[Figure]]]:
    """Return these parts of the group by name."""
    return {
        "django.celery.default": _part(beside_default_worker(), at_least(1)),
        "django.celery.native": _part(beside_native_tasks(), at_least(0.5)),
    }


def _part(pairs: Sequence[Pair], aim: Aim) -> Callable[[Settings], Iterator[Figure]]:
    rows = list(dict.fromkeys(row for pair in pairs for row in pair))
    return partial(django.measure, rows=rows, trials=[partial(compare, pairs=pairs, aim=aim)])
