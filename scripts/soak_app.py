"""What the workers of the soak run: `buquet worker scripts.soak_app:worker`."""

import json
import os
import random
from datetime import timedelta
from pathlib import Path
from typing import Any

from buquet import (
    PermanentError,
    RescheduleError,
    RetryableError,
    TaskContext,
    Worker,
    connect,
)

queue = connect(by=f"soak-{os.getpid()}")
worker = Worker(
    queue,
    threads=4,
    poll_min=timedelta(seconds=0.05),
    poll_max=timedelta(seconds=0.5),
    sweep_interval=timedelta(seconds=2),
)


def log(*fields: object) -> None:
    """Append a line for scripts/soak_order.py. That is a single write, so no kill can tear it."""
    with Path(os.environ["SOAK_RUN_LOG"]).open("ab", buffering=0) as file:
        file.write(json.dumps(fields).encode() + b"\n")


@worker.task("work")
def work(input: dict[str, Any], context: TaskContext) -> int:
    """Run a task, and log the start and the end of an ordered one."""
    if not input.get("is_ordered"):
        return follow(input, context)
    run = context.task.id, context.task.version
    log("start", *run)
    try:
        return follow(input, context)
    finally:
        log("end", *run)


def follow(input: dict[str, Any], context: TaskContext) -> int:
    """Take a while, and then do as the input says."""
    queue.store.clock.sleep(input["seconds"])
    match input["ending"]:
        case "retry" if context.attempt == 1:
            raise RetryableError("as agreed")
        case "reschedule" if context.task.reschedule_count == 0:
            raise RescheduleError(delay_seconds=random.random())
        case "fail":
            raise PermanentError("as agreed")
    return int(input["number"])
