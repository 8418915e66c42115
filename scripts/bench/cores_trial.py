"""One trial of the `cores` group: a worker command runs a stored backlog of CPU-bound tasks."""

import os
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
from attrs import frozen

from scripts.bench import redis_server
from scripts.bench.processes import PATIENCE_SECONDS, await_true
from scripts.bench.race import PROGRAMS
from scripts.bench.settings import REPO, folder

SOURCE = PROGRAMS / "cores"
LOG_TAIL_CHARACTERS = 3000


@frozen(kw_only=True)
class Row:
    """A queue's worker command, on one build of Python."""

    package: str
    interpreter: str
    """The name of the Python on PATH."""
    pool: str
    worker: tuple[str, ...]
    """The arguments with which Python starts the worker."""
    concurrency: int = 2

    @property
    def needs_redis(self) -> bool:
        """Whether the queue uses Redis rather than SQLite."""
        return self.package == "celery"

    @property
    def how(self) -> str:
        """What tells the row from the queue's other rows."""
        return f"{self.pool}, {self.interpreter.removeprefix('python')}"

    @property
    def name(self) -> str:
        """What the row is called in messages."""
        return f"{self.package}, {self.how}"


@frozen(kw_only=True)
class Result:
    """The result of one trial. Memory is summed over all processes, after the last task."""

    tasks_per_second: float
    rss_mb: float
    pss_mb: float
    percent_without_gil: float
    """The share of tasks at whose end the GIL was off."""


def trial(row: Row, python: Path, task_count: int, tree: Path = REPO) -> Result:
    """Store a backlog, and time it from the first task's start to the last task's end.

    The worker imports buquet from `tree`.

    Raises:
        RuntimeError: if the worker exits.
    """
    with ExitStack() as stack:
        where = stack.enter_context(folder())
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join([str(SOURCE), str(tree)]),
            "TMPDIR": str(where),  # killed workers can't remove their temporary files
        }
        environment.pop("PYTHON_GIL", None)  # it would hide an import that turns the GIL on
        if row.needs_redis:
            environment["BENCH_REDIS_SOCKET"] = str(stack.enter_context(redis_server.server()))
        producer = [python, "-m", "producer", f"with_{row.package}", str(task_count)]
        subprocess.run(producer, cwd=where, env=environment, timeout=PATIENCE_SECONDS, check=True)

        # Without the hold, one process would work alone while the other is still starting up.
        hold = where / "hold"
        hold.touch()
        worker = stack.enter_context(_running([python, *row.worker], where, environment))
        _wait_until(lambda: len(_lines(where / "held")) >= row.concurrency, row, worker, where)
        hold.unlink()
        _wait_until(lambda: len(_lines(where / "finished")) >= task_count, row, worker, where)

        memory = [process.memory_full_info() for process in _with_children(worker)]
        notes = [line.split() for line in _lines(where / "finished")]
    numbers, starts, ends, gil_states = zip(*notes, strict=True)
    if sorted(map(int, numbers)) != list(range(task_count)):
        raise RuntimeError(f"{row.name} has not run each task exactly once.")
    seconds = max(map(float, ends)) - min(map(float, starts))
    return Result(
        tasks_per_second=task_count / seconds,
        rss_mb=sum(each.rss for each in memory) / 1e6,
        pss_mb=sum(each.pss for each in memory) / 1e6,
        percent_without_gil=100 * gil_states.count("False") / task_count,
    )


@contextmanager
def _running(
    command: Sequence[str | Path], where: Path, environment: Mapping[str, str]
) -> Iterator[psutil.Popen]:
    with (where / "worker.log").open("w") as log:
        worker = psutil.Popen(
            command, cwd=where, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
    try:
        yield worker
    finally:
        for process in _with_children(worker):
            with suppress(psutil.NoSuchProcess):
                process.kill()
        worker.wait()


def _with_children(worker: psutil.Popen) -> list[psutil.Process]:
    """List the worker before its children, or it could replace a killed child."""
    try:
        return [worker, *worker.children(recursive=True)]
    except psutil.NoSuchProcess:
        return []


def _wait_until(is_so: Callable[[], bool], row: Row, worker: psutil.Popen, where: Path) -> None:
    def check() -> bool:
        if worker.poll() is not None:
            raise RuntimeError(f"The worker of {row.name} has exited.")
        return is_so()

    try:
        await_true(check, row.name)
    except (RuntimeError, TimeoutError) as error:
        log = (where / "worker.log").read_text("utf-8", errors="replace")
        error.add_note(f"The end of the worker's log:\n{log[-LOG_TAIL_CHARACTERS:]}")
        raise


def _lines(notes: Path) -> list[str]:
    if not notes.exists():
        return []
    return notes.read_text("utf-8").split("\n")[:-1]  # a task may still be writing the last line
