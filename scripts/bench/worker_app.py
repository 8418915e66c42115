"""What the workers of the benchmarks run: `buquet worker scripts.bench.worker_app:worker`."""

from __future__ import annotations

import os
import threading
from pathlib import Path
from time import perf_counter

from buquet import Queue, Task, TaskContext, Worker, connect
from scripts.bench.counting import CountingStore
from scripts.bench.processes import NOTES, STARTS


def note(kind: str, what: str) -> None:
    """Note what happens, and when."""
    with Path(os.environ[NOTES]).open("a", encoding="utf-8") as notes:
        notes.write(f"{perf_counter()} {kind} {what}\n")


queue = connect()
if NOTES in os.environ:
    queue = Queue(CountingStore(queue.store, note))
worker = Worker(queue)


@worker.task("noop")
def noop(input: int) -> None:
    """Do nothing."""


@worker.task("sleep", timeout_seconds=3600)
def sleep(seconds: float, context: TaskContext) -> None:
    """Take so long, and then note how long the task had waited."""
    wait = (context.now() - context.task.available_at).total_seconds()
    threading.Event().wait(seconds)
    _note_wait(context.task, wait)


@worker.on_expired
def expired(task: Task) -> None:
    """Note how long after its deadline the hook of a task was called."""
    if task.expires_at:
        _note_wait(task, (queue.now() - task.expires_at).total_seconds())


def _note_wait(task: Task, seconds: float) -> None:
    with Path(os.environ[STARTS]).open("a", encoding="utf-8") as starts:
        starts.write(f"{task.id} {seconds} {os.getpid()}\n")


@worker.task("hold")
def hold(input: None, context: TaskContext) -> None:
    """Go on for ever at the first attempt."""
    note("begun", str(context.attempt))
    if context.attempt == 1:
        threading.Event().wait()
