"""Processes: how long they take to start, and how much memory a worker needs."""

import os
import random
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from subprocess import PIPE, run
from time import perf_counter

import psutil
from attrs import frozen

from buquet import connect
from buquet.core import keys
from buquet.store import Change
from scripts.bench.figures import Figure, at_most
from scripts.bench.processes import await_true, worker
from scripts.bench.settings import Settings, folder

TASKS = 100_000
LOTS = 10


def measure(settings: Settings) -> Iterator[Figure]:
    """Start programs, and watch the memory of a worker."""
    yield from starts(settings)
    yield from memory(settings)
    yield from beside_a_backlog(settings)


# --- starting


def starts(settings: Settings) -> Iterator[Figure]:
    """Start Python with an import of buquet, and with two commands on SQLite."""
    with folder() as where, connect(path=where / "queue.db") as queue:
        queue.submit_many([("noop", 0)] * 10)
        url = f"--url=sqlite:///{where / 'queue.db'}"
        programs = {
            "from buquet import connect": ("-c", "from buquet import connect"),
            "buquet list": ("-m", "buquet", "list", url),
            "buquet sweep": ("-m", "buquet", "sweep", url),
        }
        for program in programs.values():
            _seconds(program)  # compiles, and fills the caches
        runs: dict[str, list[float]] = {name: [] for name in programs}
        for _ in range(settings.runs):
            for name, program in programs.items():
                runs[name].append(_seconds(program))
    for (name, seconds), most in zip(runs.items(), (0.25, 0.6, 0.6), strict=True):
        yield Figure(
            what=f"{name}, from start to end", unit="s", runs=tuple(seconds), aim=at_most(most)
        )


def _seconds(program: tuple[str, ...]) -> float:
    begun = perf_counter()
    run([sys.executable, *program], capture_output=True, check=True)
    return perf_counter() - begun


# --- memory


@frozen
class Memory:
    """What a worker has in memory, in MB, as it goes on."""

    idle: float
    peak: float


def memory(settings: Settings) -> Iterator[Figure]:
    """Watch the memory of a worker with nothing to do, and over many tasks."""
    tasks = settings.sized(TASKS)
    seen = []
    for _ in range(settings.runs):
        with folder() as where:
            seen.append(_memory(where, tasks))
    for what, runs in (
        ("memory of an idle worker", [each.idle for each in seen]),
        (f"the most over {tasks:,} tasks", [each.peak for each in seen]),
    ):
        yield Figure(what=what, unit="MB", runs=tuple(runs), aim=at_most(90))


def _memory(where: Path, tasks: int) -> Memory:
    url = f"sqlite:///{where / 'queue.db'}"
    health = where / "health"
    environment = os.environ | {"BUQUET_URL": url}
    with connect(url) as queue, worker(environment, f"--health-file={health}") as process:
        _await_polls(health, 3)
        idle = _resident(process.pid)
        residents = []
        for _ in range(LOTS):
            queue.submit_many([("noop", number) for number in range(tasks // LOTS)])
            await_true(lambda: not queue.stats().unfinished, "The tasks are done")
            residents.append(_resident(process.pid))
        return Memory(idle, max(*residents, _peak(process.pid)))


def beside_a_backlog(settings: Settings) -> Iterator[Figure]:
    """Watch the memory of a busy worker while it lists the entries of a million single tasks."""
    count = settings.sized(1_000_000)
    with folder() as where, connect(path=where / "queue.db") as queue:
        minute = keys.minute_of(queue.now()) - 30
        for first in range(0, count, 50_000):
            entries = (_entry(minute - first // 50_000) for _ in range(min(count - first, 50_000)))
            begun = queue.store.clock.monotonic()
            queue.store.commit(Change(f"filler/{first}", b"", None, tuple(entries), begun=begun))
        last = _entry(minute + 1).replace("_sleep", "_unknown")
        queue.store.put(last, b"")  # it warns of this one when it has come so far
        queue.submit_many([("sleep", 3000)] * 8, priority=1)  # so it reads no other entry
        environment = os.environ | {"BUQUET_URL": f"sqlite:///{where / 'queue.db'}"}
        with worker(environment, stderr=PIPE) as process:
            next(line for line in process.stderr or () if b"'unknown'" in line)
            peak = peak_megabytes(process.pid)
    what = f"the most beside {count:,} single tasks"
    yield Figure(what=what, unit="MB", runs=(peak,), aim=at_most(100))


def _entry(minute: int) -> str:
    micros = random.randrange(keys.MICROS_PER_MINUTE)
    batch_id = keys.new_batch_id(random.getrandbits(128), minute, micros)
    return keys.Entry(minute, batch_id, 0, "", 0, 1, None, "sleep", micros).key


def _await_polls(health: Path, count: int) -> None:
    """Wait until the file has been touched so often."""
    touched: set[int] = set()

    def is_often_enough() -> bool:
        if health.exists():
            touched.add(health.stat().st_mtime_ns)
        return len(touched) >= count

    await_true(is_often_enough, "The worker polls")


def peak_megabytes(pid: int) -> float:
    """Return a process's peak memory on Linux, and its current memory elsewhere."""
    return max(_resident(pid), _peak(pid))


def _resident(pid: int) -> float:
    return psutil.Process(pid).memory_info().rss / 1024**2


def _peak(pid: int) -> float:
    """Return the most that was ever resident; 0 except on Linux, which alone keeps track."""
    status = Path(f"/proc/{pid}/status")
    found = status.exists() and re.search(r"VmHWM:\s*(\d+)", status.read_text("utf-8"))
    return int(found[1]) / 1024 if found else 0
