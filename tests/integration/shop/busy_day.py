"""The tasks of one busy day. Handlers and hooks keep a log, which owes nothing to the store.

Work is slow until the file `evening` exists, and the import lasts until then, however long the
day takes. The test writes the module `recipes`, from the manual.
"""

import json
import os
import threading
import time
from pathlib import Path

from prometheus_client import REGISTRY, write_to_textfile
from recipes import tasks

from buquet import PermanentError, Worker, connect

WORKER = os.environ["WORKER"]

worker = Worker(connect(), tasks, lease=int(os.environ["LEASE"]), poll_max=2, sweep_interval=2)


def note(event, task, **details):
    line = {"worker": WORKER, "event": event, "id": task.id, "name": task.name, **details}
    with Path("log").open("a") as log:
        log.write(json.dumps(line) + "\n")


def work_for(seconds):
    if not Path("evening").exists():
        threading.Event().wait(seconds)


@tasks.middleware
def note_attempt(context):
    task = context.task
    note("began", task, input=task.input, at=time.monotonic())
    try:
        yield
    except PermanentError:
        note("failed", task)
        raise
    except OSError as error:
        note("retried", task, error=str(error))
        raise
    note("completed", task)


@tasks.middleware
def give_rows_their_work(context):
    """The manual's function is empty."""
    if context.task.name == "recipes.import_row":
        work_for(1)
    yield


@tasks.task("letter")
def send_letter(reader, context):
    work_for(1)
    # Failures are far apart. A kill repeats some, and `doctor` would rightly warn of a cluster.
    if reader % 50 == 3:
        raise PermanentError("no such mailbox")
    if reader % 50 == 28 and context.attempt == 1:
        raise ConnectionError("try again")


@tasks.task("code", forget_output=True)
def send_code(code, hangs_on=None):
    if hangs_on == WORKER:
        threading.Event().wait()
    return code


@tasks.task("import", timeout_seconds=3600)
def import_rows(context):
    last = context.task.last_progress
    row = last.data if last else 0
    while not Path("evening").exists():
        context.raise_if_stopping()
        work_for(0.1)
        note("row", context.task, row=row)
        row += 1
        context.report_progress(0.5, data=row)
    return row


@tasks.periodic(every=5, priority=1, catch_up="all")
@tasks.task("tick")
def tick(): ...


@tasks.task("offer")
def send_offer(): ...


tasks.on_success(lambda task: note("hook completed", task, input=task.input))
tasks.on_failed(lambda task: note("hook failed", task))
tasks.on_retry(lambda task: note("hook retried", task))
tasks.on_expired(lambda task: note("hook expired", task))
tasks.on_cancelled(lambda task: note("hook cancelled", task))


@tasks.on_shutdown
def save_metrics():
    """No scrape could be sure to come after a worker's last task."""
    write_to_textfile(f"{WORKER}.prom", REGISTRY)
