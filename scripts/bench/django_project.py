"""The Django project of the `django` group, deployed on one queue in an empty folder."""

import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
from attrs import frozen

from scripts.bench.django_rows import Row, installed
from scripts.bench.django_stores import Stores
from scripts.bench.processes import PATIENCE_SECONDS, await_true
from scripts.bench.race import PROGRAMS
from scripts.bench.settings import REPO, folder

SOURCE = PROGRAMS / "django_project"
LOG_TAIL_CHARACTERS = 3000


@frozen
class Finished:
    """A task's times, on the `perf_counter` clock that all processes share."""

    submitted_at: float
    started_at: float
    finished_at: float


class Project:
    """Runs the project's producer and workers. A *phase* names a set of tasks and their notes."""

    def __init__(self, row: Row, where: Path, store_url: str) -> None:
        self.row = row
        self._where = where
        self._log = where / "workers.log"
        self._python, _ = installed(row.queue)
        self._workers: list[psutil.Popen] = []
        self._environment = os.environ | {
            "PYTHONPATH": os.pathsep.join([str(SOURCE), str(REPO)]),
            "DJANGO_SETTINGS_MODULE": "settings",
            "BENCH_APP": row.queue.app,
            "BENCH_CONCURRENCY": str(row.queue.concurrency),
            "BENCH_STORE_URL": store_url,
            "BUQUET_URL": store_url,
            "TMPDIR": str(where),  # killed workers can't remove their temporary files
        }

    def migrate(self) -> None:
        """Create the queue's tables."""
        self._run(*self.row.queue.migrate)

    def submit(self, phase: str, count: int, *, gap: float = 0) -> None:
        """Submit tasks one by one from a new process, `gap` seconds apart on average."""
        self._run("-m", "producer", phase, str(count), str(gap))

    def start_workers(self) -> None:
        """Start the workers, without waiting until they are ready."""
        with self._log.open("a") as log:
            for _ in range(self.row.queue.copies):
                worker = psutil.Popen(
                    [self._python, *self.row.queue.worker],
                    cwd=self._where,
                    env=self._environment,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )
                self._workers.append(worker)

    def kill_workers(self) -> None:
        """Send SIGKILL to the workers and all their child processes."""
        for process in self._processes():
            with suppress(psutil.NoSuchProcess):
                process.kill()
        for worker in self._workers:
            worker.wait()
        self._workers.clear()

    def memory_bytes(self) -> int:
        """Return the workers' proportional set size, which counts a shared page only once."""
        total = 0
        for process in self._processes():
            with suppress(psutil.NoSuchProcess):  # RQ's forks exit after their job
                total += process.memory_full_info().pss
        return total

    @contextmanager
    def occupied(self, phase: str) -> Iterator[None]:
        """Keep every worker thread busy with a task, from before the block until it ends."""
        count = self.row.queue.concurrency
        hold = self._where / f"{phase}.hold"
        hold.touch()
        self.submit(phase, count)
        self._wait_until(
            lambda: len(set(self._lines(f"{phase}.held"))) == count,
            f"running {count} tasks at a time",
        )
        yield
        hold.unlink()

    def finished(self, phase: str) -> list[Finished]:
        """Return the tasks that have finished. A task that ran twice counts once."""
        tasks: dict[str, Finished] = {}
        for line in self._lines(f"{phase}.finished"):
            number, *times = line.split()
            tasks.setdefault(number, Finished(*map(float, times)))
        return list(tasks.values())

    def wait_for(self, phase: str, count: int) -> list[Finished]:
        """Wait until this many tasks have finished, and return them."""

        def is_done() -> bool:
            # Parsing the notes at every check would take CPU time from the workers.
            if len(self._lines(f"{phase}.finished")) < count:
                return False
            return len(self.finished(phase)) == count

        self._wait_until(is_done, f"finishing {count} tasks")
        return self.finished(phase)

    def check_workers(self) -> None:
        """Raise `RuntimeError` if a worker has exited, because the figures would be wrong."""
        if any(worker.poll() is not None for worker in self._workers):
            raise RuntimeError(f"A worker of {self.row.name} has exited. {self._log_tail()}")

    def _wait_until(self, is_so: Callable[[], bool], what: str) -> None:
        def check() -> bool:
            self.check_workers()
            return is_so()

        try:
            await_true(check, f"{self.row.name}, {what}")
        except TimeoutError as error:
            error.add_note(self._log_tail())
            raise

    def _log_tail(self) -> str:
        log = self._log.read_text("utf-8", errors="replace")
        return f"Look for the cause in the end of the workers' log:\n{log[-LOG_TAIL_CHARACTERS:]}"

    def _lines(self, name: str) -> list[str]:
        try:
            notes = (self._where / name).read_text("utf-8")
        except FileNotFoundError:
            return []
        return notes.split("\n")[:-1]  # a task may still be writing the last line

    def _processes(self) -> list[psutil.Process]:
        """List parents before their children, or a parent could replace a killed child."""
        processes = []
        for worker in self._workers:
            with suppress(psutil.NoSuchProcess):
                processes += [worker, *worker.children(recursive=True)]
        return processes

    def _run(self, *arguments: str) -> None:
        ran = subprocess.run(
            [self._python, *arguments],
            cwd=self._where,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=PATIENCE_SECONDS,
            check=False,
        )
        if ran.returncode != 0:
            command = " ".join(arguments)
            raise RuntimeError(f"`python {command}` failed for {self.row.name}:\n{ran.stderr}")


@contextmanager
def deployed(row: Row, stores: Stores) -> Iterator[Project]:
    """Give the project with an empty store and started workers, and kill them at the end."""
    with folder() as where, stores.empty(row.store, where) as store_url:
        project = Project(row, where, store_url)
        project.migrate()
        try:
            project.start_workers()
            yield project
        finally:
            project.kill_workers()
