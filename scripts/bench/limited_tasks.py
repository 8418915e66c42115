"""Task types with shared limits, which note when they start."""

from __future__ import annotations

import os
from pathlib import Path
from threading import Event
from time import perf_counter

from buquet import Limit, TaskContext, Worker
from scripts.bench.processes import STARTS

RATE = 20


def declare(worker: Worker) -> None:
    """Give them to a worker, and so to the producers of its queue."""
    worker.task("call", limit=Limit("api", rate=f"{RATE}/s"))(_note_start)
    worker.task("sync", limit=Limit("sync", concurrency=1))(_note_start)


def _note_start(seconds: float, context: TaskContext) -> None:
    with Path(os.environ[STARTS]).open("a", encoding="utf-8") as starts:
        starts.write(f"{context.task.id} {perf_counter()} {os.getpid()}\n")
    Event().wait(seconds)
