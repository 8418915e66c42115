"""How real processes catch up on a weekend of overdue single tasks in a SQLite file."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from datetime import timedelta
from importlib.metadata import version
from pathlib import Path
from threading import Event
from time import perf_counter

import psutil
from attrs import evolve, frozen

from buquet import Queue, TaskStatus, connect
from buquet.clock import SystemClock
from buquet.core import keys
from buquet.store import Change, MemoryStore, walk
from buquet.store.sqlite import SqliteStore
from buquet.testing import FakeClock
from scripts.bench.figures import Aim, Beside, Figure, at_least, at_most, ratios
from scripts.bench.process import peak_megabytes
from scripts.bench.processes import STARTS, worker
from scripts.bench.race import Contestant
from scripts.bench.settings import REPO, Settings, folder
from scripts.bench.sqlite import huey

SIZES = (10_000, 100_000)
WEEKEND = timedelta(hours=60)
TTL = timedelta(minutes=5)
TASKS_PER_TRANSACTION = 2_000
SECONDS_BETWEEN_SUBMITS = 0.1
PATIENCE_SECONDS = 3600

SWEEP = "sweep"
WORKER = "worker with a hook"


@frozen(kw_only=True)
class CatchUp:
    """What one process needed to mark a backlog, including its own start."""

    tasks_per_second: float
    cpu_ms_per_task: float
    peak_megabytes: float
    slowest_submit_ms: float


Runs = Mapping[str, Sequence[CatchUp]]
"""The runs of the sweep and of the worker."""

Started = tuple[int, Callable[[], bool]]
"""The id of a process, and a function that returns whether it has finished the backlog."""

Start = Callable[[Path, int], AbstractContextManager[Started]]


def measure(settings: Settings) -> Iterator[Figure]:
    """Let a sweep, a worker and huey take turns on a backlog, and then on ten times as much."""
    peer = huey()
    peer = evolve(peer, arguments=(*peer.arguments, "--expired"))
    for tasks in map(settings.sized, SIZES):
        runs, peer_cpu = _take_turns(tasks, peer, settings)
        yield from _figures(f"{tasks:,} overdue", runs, peer_cpu)


def _take_turns(tasks: int, peer: Contestant, settings: Settings) -> tuple[Runs, Beside]:
    """Return buquet's runs, and the peer's CPU time per discarded task."""
    runs: dict[str, list[CatchUp]] = {SWEEP: [], WORKER: []}
    peer_ms = []
    with folder() as where:
        backlog = where / "backlog.db"
        print(f"storing {tasks:,} overdue tasks", file=sys.stderr)
        store_backlog(backlog, tasks)
        for number in range(settings.runs):
            print(f"run {number + 1} of {settings.runs}", file=sys.stderr)
            runs[SWEEP].append(catch_up(start_sweep, backlog, tasks))
            runs[WORKER].append(catch_up(start_worker, backlog, tasks))
            peer_ms.append(1000 * peer.run(tasks)["drain_cpu"] / tasks)
    return runs, Beside(
        who=peer.who,
        version=peer.version,
        unit="ms",
        runs=tuple(peer_ms),
        note="discards tasks without a record; its start is not counted",
    )


def _figures(what: str, runs: Runs, peer_cpu: Beside) -> Iterator[Figure]:
    rates = {
        how: _beside(how, "tasks/s", [run.tasks_per_second for run in runs[how]]) for how in runs
    }
    yield _ratio(f"{what}: speed, {WORKER} / {SWEEP}", rates[WORKER], rates[SWEEP], at_least(0.5))
    for how, measured in runs.items():
        cpu = _beside(how, "ms", [run.cpu_ms_per_task for run in measured])
        aim = at_most(1) if how == SWEEP else None
        yield _ratio(f"{what}, {how}: CPU time per task / huey", cpu, peer_cpu, aim)
        yield Figure(
            what=f"{what}, {how}: peak memory",
            unit="MB",
            runs=tuple(run.peak_megabytes for run in measured),
            aim=at_most(150),
        )
        yield Figure(
            what=f"{what}, {how}: slowest submit meanwhile",
            unit="ms",
            runs=tuple(run.slowest_submit_ms for run in measured),
        )


def _beside(how: str, unit: str, values: Sequence[float]) -> Beside:
    return Beside(who="buquet", how=how, version=version("buquet"), unit=unit, runs=tuple(values))


def _ratio(what: str, first: Beside, second: Beside, aim: Aim | None) -> Figure:
    return Figure(what=what, unit="x", runs=ratios(first, second), aim=aim, beside=(first, second))


def store_backlog(path: Path, tasks: int) -> None:
    """Create a file of single tasks whose deadlines are spread evenly over the past weekend."""
    clock = FakeClock(SystemClock().now() - WEEKEND - TTL)
    with closing(SqliteStore(path, clock=clock)) as store:
        for first in range(0, tasks, TASKS_PER_TRANSACTION):
            memory = MemoryStore(clock)  # in the file, each submit would wait for the disk
            queue = Queue(memory)
            for number in range(first, min(first + TASKS_PER_TRANSACTION, tasks)):
                queue.submit("noop", number, ttl=TTL)
                clock.advance(WEEKEND / tasks)
            times = {listed.key: listed.modified for listed in walk(memory, keys.READY)}
            changes = [
                Change(key, stored.body, None, begun=clock.monotonic(), modified=times[key])
                for key, stored in memory.get_many(list(times)).items()
            ]
            store.commit_many(changes)


def catch_up(start: Start, backlog: Path, tasks: int) -> CatchUp:
    """Have a process mark a copy of the backlog, and keep submitting until it has finished."""
    with folder() as where:
        path = shutil.copyfile(backlog, where / "queue.db")
        with connect(path=path) as queue:
            _time_submit(queue)  # the first submit opens the file
            cpu_before = _cpu_seconds_of_children()
            begun = perf_counter()
            with start(path, tasks) as (pid, is_done):
                peak, slowest_submit = _watch(queue, pid, is_done)
                seconds = perf_counter() - begun
            cpu_seconds = _cpu_seconds_of_children() - cpu_before
            expired = queue.stats().ended[TaskStatus.EXPIRED].get("noop", 0)
    if expired != tasks:
        raise RuntimeError(f"Only {expired:,} of {tasks:,} tasks were marked as expired.")
    return CatchUp(
        tasks_per_second=tasks / seconds,
        cpu_ms_per_task=1000 * cpu_seconds / tasks,
        peak_megabytes=peak,
        slowest_submit_ms=1000 * slowest_submit,
    )


def _watch(queue: Queue, pid: int, is_done: Callable[[], bool]) -> tuple[float, float]:
    """Wait for a process. Return its peak memory in MB, and the slowest submit in seconds."""
    peak = slowest_submit = 0.0
    gives_up_at = perf_counter() + PATIENCE_SECONDS
    while not is_done():
        if perf_counter() > gives_up_at:
            raise TimeoutError(f"The backlog was not marked within {PATIENCE_SECONDS} seconds.")
        slowest_submit = max(slowest_submit, _time_submit(queue))
        Event().wait(SECONDS_BETWEEN_SUBMITS)
        with suppress(psutil.NoSuchProcess):  # a sweep exits by itself
            peak = max(peak, peak_megabytes(pid))
    return peak, slowest_submit


def _time_submit(queue: Queue) -> float:
    begun = perf_counter()
    queue.submit("noop", 0, delay=timedelta(days=1))  # running it would add to the CPU time
    return perf_counter() - begun


def _cpu_seconds_of_children() -> float:
    times = os.times()
    return times.children_user + times.children_system


@contextmanager
def start_sweep(path: Path, _tasks: int) -> Iterator[Started]:
    """Run `buquet sweep` without hooks. It has finished when it exits."""
    command = [sys.executable, "-m", "buquet", "sweep", f"--url=sqlite:///{path}"]
    with subprocess.Popen(command, cwd=REPO, stdout=subprocess.DEVNULL) as process:
        try:
            yield process.pid, lambda: process.poll() is not None
        finally:
            process.kill()


@contextmanager
def start_worker(path: Path, tasks: int) -> Iterator[Started]:
    """Run a worker. It has finished when its `on_expired` hook has written a line for each task."""
    hook_log = path.with_name("hooks")
    hook_log.touch()
    environment = os.environ | {"BUQUET_URL": f"sqlite:///{path}", STARTS: str(hook_log)}
    hook_calls = 0
    with hook_log.open("rb") as lines, worker(environment) as process:

        def is_done() -> bool:
            nonlocal hook_calls
            if process.poll() is not None:
                raise RuntimeError(f"The worker has exited with code {process.returncode}.")
            hook_calls += lines.read().count(b"\n")
            return hook_calls >= tasks

        yield process.pid, is_done
