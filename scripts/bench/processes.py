"""Programs run for a measurement, and waiting for what they do."""

import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from scripts.bench.settings import REPO

STARTS = "BUQUET_BENCH_STARTS"
"""Names the file for the wait of each `sleep` task, and of each expired task's hook."""

PATIENCE_SECONDS = 300
TICK = 0.02


@contextmanager
def worker(
    environment: Mapping[str, str], *options: str, stderr: int = subprocess.DEVNULL
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a worker of the benchmarks; it is killed at the end."""
    app = "scripts.bench.worker_app:worker"
    process = subprocess.Popen(
        [sys.executable, "-m", "buquet", "worker", app, *options],
        cwd=REPO,
        env=dict(environment),
        stderr=stderr,
    )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def await_true(is_so: Callable[[], object], what: str) -> None:
    """Look again and again, until something is so.

    Raises:
        TimeoutError: if it takes too long.
    """
    watch = threading.Event()
    for _ in range(int(PATIENCE_SECONDS / TICK)):
        if is_so():
            return
        watch.wait(TICK)
    raise TimeoutError(f"{what}: not within {PATIENCE_SECONDS} seconds.")
