"""What the workers of the benchmarks run: `buquet worker scripts.bench.worker_app:worker`."""

import os
import threading
from pathlib import Path

from buquet import Task, TaskContext, Worker, connect
from scripts.bench.processes import STARTS

queue = connect()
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
