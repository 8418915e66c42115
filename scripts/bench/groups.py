"""The groups of benchmarks: a name, and what measures them one after another."""

from collections.abc import Callable, Iterator

from scripts.bench import (
    atomic,
    celery_calls,
    commit,
    cores,
    django,
    fleet,
    isolation,
    mechanisms,
    overdue,
    path,
    postgres,
    postgres_load,
    process,
    s3,
    scale,
    site,
    sqlite,
    urgent,
    workflows,
)
from scripts.bench.figures import Figure
from scripts.bench.settings import Settings

Measure = Callable[[Settings], Iterator[Figure]]
"""Yields each figure as soon as it is measured."""

GROUPS: dict[str, Measure] = {
    "fleet": fleet.measure,
    "sqlite": sqlite.measure,
    "path": path.measure,
    "site": site.measure,
    "django": django.measure,
    "celery": celery_calls.measure,
    "postgres": postgres.measure,
    "urgent": urgent.measure,
    "s3": s3.measure,
    "commit": commit.measure,
    "atomic": atomic.measure,
    "scale": scale.measure,
    "process": process.measure,
    "isolation": isolation.measure,
    "cores": cores.measure,
    "workflows": workflows.measure,
    "mechanisms": mechanisms.measure,
}
WORKLOADS: dict[str, Measure] = {
    **GROUPS,
    "urgent.deadlines": urgent.measure_deadlines,
    "s3.throughput": s3.measure,
    "scale.overdue": overdue.measure,
    "postgres.polls": postgres.measure_polls,
    **postgres_load.parts(),
    **django.parts(),
    **celery_calls.PARTS,
}
"""All that can be run by name: the groups, and parts of some."""

ON_SEAWEEDFS = {"fleet", "s3", "s3.throughput", "commit"}
