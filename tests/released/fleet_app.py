"""The app of the mixed fleet. `VERSION` is "old" or "new", and files in its directory steer it."""

import os
import time
from datetime import timedelta
from pathlib import Path

import buquet
from buquet import Limit, Registry, RescheduleError, Worker, connect
from tests.released import typed_app
from tests.released.snapshots import LARGE

VERSION = os.environ["VERSION"]
assert Path(buquet.__file__).is_relative_to(os.environ["PACKAGE"])

queue = connect()
tasks = Registry()
worker = Worker(
    queue, tasks, typed_app.mixed_tasks, threads=8, lease=3, poll_max=1, sweep_interval=1
)


def note_start(context):
    """Note that a task has started, and block for as long as this version must."""
    Path(f"{context.task.id}.{VERSION}.started").touch()
    while Path(f"{VERSION}.blocked").exists():
        time.sleep(0.05)


def work(input, context):
    note_start(context)
    return {"input": input, "by": VERSION}


worker.task("plain")(work)
worker.task("limited", limit=Limit("slots", concurrency=2))(work)
worker.task("row", fair=lambda input: input)(work)
worker.task("briefly-paused")(work)
worker.task("paused")(work)
worker.task("tick")(lambda input: None)


@tasks.task("typed")
def typed(values, customer: typed_app.Customer, context):
    note_start(context)
    return repr([values, customer])


@tasks.task("ordered", order_per="account")
def ordered(account, name, context):
    def log():
        with Path("order.log").open("a") as file:
            file.write(f"{name}\n")

    log()
    note_start(context)
    log()


@tasks.task("relay")
def relay(text, context):
    """Add this version to the saved progress, and wait to be woken until there are three."""
    progress = context.task.last_progress
    versions = [*(progress.data if progress else []), VERSION]
    if len(versions) == 3:
        return [text, versions]
    context.report_progress(len(versions) / 3, data=versions)
    raise RescheduleError(3600)


def submit_relay():
    return relay.submit(LARGE).id


def submit(wave):
    """Submit one of everything, and return the ids by name."""
    names = [f"{wave} {VERSION} {number}" for number in range(3)]
    # The rising priorities would reverse these tasks.
    made = {
        name: ordered.using(priority=5 + rank).submit(7, name) for rank, name in enumerate(names)
    }
    made |= {
        "large": queue.submit("plain", LARGE, ttl=3600),
        "delayed": queue.submit("plain", "delayed", delay=1),
        "unique": queue.submit("plain", wave, unique=True, unique_for=3600),
        "limited": queue.submit("limited", "limited"),
        "tenant": queue.submit("row", "Ann"),
        "typed": typed.submit(typed_app.UNANNOTATED, typed_app.ANN),
        "bytes": typed_app.pack.submit(typed_app.BYTES, [b"a"]),
    }
    batch = queue.submit_many([("plain", "x"), ("limited", "x"), ("row", "Bob")] * 3)
    made |= {f"batched {number}": task for number, task in enumerate(batch)}
    made["dependent"] = queue.submit("plain", "dependent", depends_on=list(made.values()))
    made["late"] = queue.submit("plain", "late", depends_on=made["dependent"], ttl=0.01)
    return {name: task.id for name, task in made.items()}


def begin():
    """Save a schedule, and submit a task for a pause that ends soon, and for one that doesn't."""
    queue.schedules.save(
        VERSION, "tick", VERSION, every=timedelta(seconds=10), starts_at=queue.now()
    )
    queue.schedules.plan()
    queue.pause("briefly-paused", duration=3)
    queue.pause("paused", duration=3600)
    return {name: queue.submit(name).id for name in ("briefly-paused", "paused")}


def read(*task_ids):
    """Return the status and output of some tasks."""
    return [[task.status, task.output] for task in map(queue.get, task_ids)]
