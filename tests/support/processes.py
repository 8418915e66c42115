"""Worker processes, and what they have noted on disk."""

import os
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import psutil
import pytest

from buquet import Queue

REPO = Path(__file__).parents[2]
WORKER = "tests.integration.app:worker"


@contextmanager
def worker_process(
    environment: dict[str, str], *arguments: str, prefix: tuple[str, ...] = (), folder: Path = REPO
) -> Iterator[subprocess.Popen[str]]:
    """Run `buquet worker`; of this very tree unless told otherwise."""
    process = subprocess.Popen(
        [*prefix, sys.executable, "-m", "buquet", "worker", *(arguments or [WORKER])],
        cwd=folder,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        yield process
    finally:
        process.kill()
        sys.stderr.write("".join(process.communicate(timeout=30)))  # shown if the test fails


def end(process: subprocess.Popen[str], within: float = 30) -> str:
    """Wait for a process and all that have its stderr to end; return what they told."""
    _, told = process.communicate(timeout=within)
    return told


def await_true(is_so: Callable[[], object], within: float = 30) -> None:
    """Look again and again, until something is so. Only the pauses count towards `within`."""
    while within > 0:
        begun = time.thread_time()
        if is_so():
            return
        # A costly look would otherwise take the CPU from the processes that it waits for.
        pause = min(0.02 + 10 * (time.thread_time() - begun), 0.5)
        threading.Event().wait(pause)
        within -= pause
    raise AssertionError(f"{is_so} is still not so.")


def suspend_between_writes(process: subprocess.Popen[str], environment: dict[str, str]) -> None:
    """Suspend a worker on SQLite. In the midst of a write, it would lock out all others."""
    path = environment["BUQUET_URL"].removeprefix("sqlite:///")
    with closing(sqlite3.connect(path, timeout=30)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, process.pid, os.WSTOPPED)  # until all its threads have stopped


def runs_of(environment: dict[str, str]) -> dict[str, list[str]]:
    """The process ids that ran each task, one for each attempt."""
    found: dict[str, list[str]] = {}
    for path in Path(environment["RUNS"]).iterdir():
        match = re.fullmatch(r"([0-9a-f-]{36})\.(\d+)\.(\d+)", path.name)
        assert match is not None
        found.setdefault(match[1], []).append(match[3])
    return found


def await_runs(environment: dict[str, str], count: int, within: float = 60) -> None:
    """Wait until so many tasks have begun."""
    await_true(lambda: len(runs_of(environment)) >= count, within)


def await_running(queue: Queue) -> None:
    """Wait until a task is seen running."""
    await_true(lambda: any(queue.list("running")), 60)


def is_gone(pid: int) -> bool:
    """Tell whether a process has ended, be it reaped or not."""
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def as_process_1() -> tuple[str, ...]:
    """Return the prefix that makes a command process 1. Skip the test if there is none."""
    user = ("--map-root-user",) if os.geteuid() else ()
    prefix = ("unshare", *user, "--pid", "--fork", "--kill-child")
    if not shutil.which("unshare") or subprocess.run([*prefix, "true"], check=False).returncode:
        pytest.skip("This user can't make PID namespaces here.")
    return prefix


def finishes_in_child(act):
    pid = os.fork()
    if pid == 0:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(30)
        try:
            act()
            os._exit(0)
        finally:
            os._exit(1)
    return os.waitpid(pid, 0)[1] == 0
