"""Real workers on PostgreSQL, from the working tree and from the last release in turn."""

import os
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

import psutil
from attrs import evolve, frozen

from buquet import connect
from scripts.bench.figures import Beside, Figure
from scripts.bench.processes import PATIENCE_SECONDS, await_true
from scripts.bench.race import PROGRAMS
from scripts.bench.settings import REPO, Settings, folder
from scripts.bench.tcp_delay import delayed
from scripts.postgres_stats import count_deadlocks, postmaster
from tests.released import RELEASES
from tests.released.code import unpack
from tests.support.postgres import Postgres, pgbouncer, postgres_server

SETTLING_SECONDS = 3
"""New workers need a moment to learn of each other."""


@frozen(kw_only=True)
class Load:
    """Empty tasks that are submitted one by one, and the workers that run them."""

    tasks: int = 2000
    rate: float = 0
    """How many tasks arrive each second. With 0, they are all stored before the workers start."""
    workers: int = 1
    round_trip_ms: float = 0
    has_pooler: bool = False
    ttl: float = 0
    """With 0, the tasks have no deadline."""


LOADS = {
    "backlog": Load(),
    "backlog-far": Load(round_trip_ms=10),
    "traffic": Load(tasks=150, rate=5, workers=8),
}
EXTRA_LOADS = {
    "backlog-deadlines": Load(ttl=120),
    "backlog-deadlines-2ms": Load(ttl=120, round_trip_ms=2),
    "backlog-deadlines-far": Load(ttl=120, round_trip_ms=10),
    "backlog-pgbouncer": Load(has_pooler=True),
}
"""These run only if you name them."""


def measure(settings: Settings, names: Sequence[str] = tuple(LOADS)) -> Iterator[Figure]:
    """Run each load on both versions."""
    with postgres_server(fsync=True) as server, folder() as release:
        packages = {"working tree": REPO, RELEASES[-1]: unpack(RELEASES[-1], release)}
        for name in names:
            load = (LOADS | EXTRA_LOADS)[name]
            load = evolve(load, tasks=max(settings.sized(load.tasks), 2))
            trials: dict[str, list[dict[str, float]]] = {version: [] for version in packages}
            for run in range(1, settings.runs + 1):
                for version, package in packages.items():
                    print(f"run {run} of {settings.runs}: {name}, {version}", file=sys.stderr)
                    trials[version].append(_trial(load, package, server))
            yield from _figures(name, trials)


def parts() -> dict[str, Callable[[Settings], Iterator[Figure]]]:
    """Return the parts of the group by name: `postgres.load[.LOAD]`."""
    names = LOADS | EXTRA_LOADS
    single = {f"postgres.load.{name}": partial(measure, names=[name]) for name in names}
    return {"postgres.load": measure} | single


def _figures(name: str, trials: dict[str, list[dict[str, float]]]) -> Iterator[Figure]:
    for what in trials["working tree"][0]:
        unit = "tasks/s" if what == "throughput" else "ms"
        cells = []
        for version, results in trials.items():
            runs = tuple(result[what] for result in results)
            cells.append(Beside(who="buquet", how=version, version=version, unit=unit, runs=runs))
        ours, released = cells
        yield Figure(what=f"{name}: {what}", unit=unit, runs=ours.runs, beside=(released,))


class _App(ExitStack):
    """Runs `load_app` with one version of buquet, and kills its processes on exit."""

    def __init__(self, package: Path) -> None:
        super().__init__()
        self.workers: list[psutil.Popen] = []
        self._path = os.pathsep.join([str(package), str(PROGRAMS)])
        self._where = self.enter_context(folder())
        self._starts = self._where / "starts"
        self._starts.touch()

    def submit(self, load: Load, url: str) -> None:
        producer = self._start(url, "load_app", *map(str, (load.tasks, load.rate, load.ttl)))
        if producer.wait(PATIENCE_SECONDS):
            raise RuntimeError(f"The producer has failed:\n{self._log()}")

    def start_workers(self, load: Load, url: str) -> None:
        for _ in range(load.workers):
            self.workers.append(self._start(url, "buquet", "worker", "load_app:worker"))

    def wait_for_starts(self, count: int) -> None:
        await_true(lambda: self._count_starts() >= count, f"Starting {count} tasks")

    def times(self) -> list[tuple[float, ...]]:
        """Return when each task was submitted, and when it started."""
        return [tuple(map(float, line.split())) for line in self._starts.read_text().splitlines()]

    def _count_starts(self) -> int:
        if any(worker.poll() is not None for worker in self.workers):
            raise RuntimeError(f"A worker has exited:\n{self._log()}")
        return self._starts.read_bytes().count(b"\n")

    def _log(self) -> str:
        return (self._where / "log").read_text(errors="replace")

    def _start(self, url: str, *command: str) -> psutil.Popen:
        environment = os.environ | {"PYTHONPATH": self._path, "BUQUET_URL": url}
        with (self._where / "log").open("a") as log:
            process = psutil.Popen(
                [sys.executable, "-m", *command], cwd=self._where, env=environment, stderr=log
            )
        self.callback(_kill, process)
        return process


def _kill(process: psutil.Popen) -> None:
    if process.poll() is None:
        process.kill()
        process.wait()


def _trial(load: Load, package: Path, server: Postgres) -> dict[str, float]:
    direct_url = server.create_database()
    with _App(package) as app:
        port = app.enter_context(pgbouncer(server)) if load.has_pooler else server.port
        if load.round_trip_ms:
            port = app.enter_context(delayed(port, load.round_trip_ms))
        url = direct_url.replace(f":{server.port}/", f":{port}/")
        if load.rate:
            app.start_workers(load, url)
            with connect(direct_url) as queue:
                await_true(lambda: len(queue.workers()) == load.workers, "Starting the workers")
            threading.Event().wait(SETTLING_SECONDS)
            cpu_before = _cpu_seconds(app, server)
            app.submit(load, url)
        else:
            app.submit(load, direct_url)
            app.start_workers(load, url)
            app.wait_for_starts(1)
            cpu_before = _cpu_seconds(app, server)
        app.wait_for_starts(load.tasks)
        cpu_after = _cpu_seconds(app, server)
        times = app.times()
    if len(dict(times)) != len(times):
        raise RuntimeError(f"A task ran twice with the package in {package}.")
    if deadlocks := count_deadlocks(server):
        raise RuntimeError(f"The package in {package} has caused {deadlocks} deadlocks.")
    figures = _latencies(times) if load.rate else _throughput(times)
    for whose, seconds in cpu_after.items():
        figures[f"{whose} CPU time per task"] = 1000 * (seconds - cpu_before[whose]) / load.tasks
    return figures


def _latencies(times: Sequence[tuple[float, ...]]) -> dict[str, float]:
    waits = [1000 * (started_at - submitted_at) for submitted_at, started_at in times]
    return {"start latency, p50": median(waits)}


def _throughput(times: Sequence[tuple[float, ...]]) -> dict[str, float]:
    starts = [started_at for _, started_at in times]
    return {"throughput": len(starts) / (max(starts) - min(starts))}


def _cpu_seconds(app: _App, server: Postgres) -> dict[str, float]:
    return {
        "workers'": sum(map(_cpu_seconds_with_children, app.workers)),
        "server's": _cpu_seconds_with_children(postmaster(server)),
    }


def _cpu_seconds_with_children(parent: psutil.Process) -> float:
    try:
        family = [each.cpu_times() for each in (parent, *parent.children())]
    except psutil.NoSuchProcess as error:
        if error.pid == parent.pid:
            raise
        return _cpu_seconds_with_children(parent)  # which now includes the time of that child
    return sum(it.user + it.system + it.children_user + it.children_system for it in family)
