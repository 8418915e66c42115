"""Prints a pickle of each public class and of a value of it, as a site's cache may hold them.

It runs with the code of 0.3 or later, so it uses only the public API.
"""

import inspect
import logging
import pickle
import random
import sys
from base64 import b64encode
from contextlib import nullcontext
from datetime import timedelta
from importlib import import_module

import attrs

import buquet
from buquet import dashboard, store, testing
from tests.released.snapshots import dumps, plain

MODULES = ("buquet", "buquet.testing", "buquet.store", "buquet.dashboard")


def classes():
    """Return the exported classes by their public paths."""
    modules = map(import_module, MODULES)
    found = {f"{it.__name__}.{name}": getattr(it, name) for it in modules for name in it.__all__}
    return {path: each for path, each in found.items() if inspect.isclass(each)}


def values_of_a_queue():
    clock = testing.FakeClock()
    queue = buquet.Queue(store.MemoryStore(clock), by="ann@host", chance=random.Random(1))
    seen = []
    queue.middleware(lambda submission: nullcontext(seen.append(submission)))
    worker = buquet.Worker(queue)
    limit = buquet.Limit("api", concurrency=2, rate="1/h", per="user")
    worker.task("mail", limit=limit)(lambda user: user)
    done = queue.submit("mail", {"user": "ann"}, headers={"tenant": "7"})
    queue.submit("mail", {"user": "ann"}, depends_on=done)
    yield worker.drain()
    yield queue.cancel_many([queue.submit("fax").id, done.id])
    yield queue.change_many("run_now", [queue.submit("fax", delay=timedelta(hours=1)).id, done.id])
    queue.pause("fax")
    stats = queue.stats()
    yield from (stats, stats.by_name[0], stats.limits[0], stats.unfinished["fax"], limit, seen[0])
    task = queue.get(done.id)
    yield from (task, task.status, task.history[0], queue.paused()["fax"])
    yield queue.schedules.save("daily", "fax", {"to": "ann"}, cron="@daily", ttl="next")
    yield buquet.Sweeper(queue).sweep_once()
    clock.advance(days=2)
    yield queue.prune(older_than=timedelta(days=1))
    if hasattr(queue, "copy_to"):  # earlier releases run this file too
        yield queue.copy_to(buquet.connect("memory:"))
    yield from (queue.store.get("control.json"), queue.store.list("")[0])


def tasks_of_0_6():
    """Return tasks with the fields that an ordinary one leaves at their defaults."""
    queue = buquet.Queue(store.MemoryStore(testing.FakeClock()), by="ann@host")
    tasks = buquet.Registry(other_queues=["bulk"])
    tasks.bind(queue)

    @tasks.task("import", forget_input="ended")
    def import_rows(token, context):
        context.report_progress(0.5, "half", data={"row": 2})
        raise buquet.RescheduleError(60)

    task = import_rows.using(queue_name="bulk").submit("secret")
    buquet.Worker(queue, tasks).drain()
    return {"Task halfway": queue.get(task.id), "Task without input": queue.cancel(task.id)}


def values_of_0_7():
    """Return a pause with an end, and a task of a tenant."""
    queue = buquet.Queue(store.MemoryStore(testing.FakeClock()), by="ann@host")
    tasks = buquet.Registry()
    tasks.bind(queue)
    row = tasks.task("row", fair="customer")(lambda customer: None)
    queue.pause("sms", duration=60)
    return {"Pause with an end": queue.paused()["sms"], "Task of a tenant": row.submit("acme")}


def values_made_by_hand():
    now = testing.FakeClock().now()
    progress, ended = buquet.Progress(0.5, "half", now), buquet.Ended(now, completed=3)
    times = dict.fromkeys(("started_at", "heartbeat_at", "lease_expires_at"), now)
    yield buquet.WorkerRecord(
        id="w", host="host", pid=1, threads=2, task_types=("mail",), ended=(ended,), **times
    )
    yield from (progress, ended, buquet.RetryPolicy(initial_seconds=11))
    if hasattr(buquet, "RecentAttempts"):
        yield buquet.RecentAttempts("mail", failed=(1000,), completed=(2000,))
    yield from (next(iter(buquet.CatchUp)), buquet.OnConflict("return"))
    yield buquet.Periodic("daily", "fax", {"to": "ann"}, {"cron": "@daily"})
    yield from (store.Change("key", b"body", "etag", begun=0.0), store.Conflict())
    viewer = dashboard.Viewer(name="ann", may_change=True)
    yield from (
        viewer,
        dashboard.Request(path="/queue", viewer=viewer),
        dashboard.Redirect("/queue"),
    )
    yield dashboard.Page(title="Tasks", body="<p>None</p>")


def errors():
    given = {"status": buquet.TaskStatus.FAILED, "expired_at": None, "cause": None}
    given |= dict.fromkeys(("size", "limit", "tries", "total", "timeout", "delay_seconds"), 3)
    for kind in classes().values():
        if issubclass(kind, BaseException) and attrs.has(kind):
            needed = [it.name for it in attrs.fields(kind) if it.default is attrs.NOTHING]
            yield kind(*(given.get(name, name) for name in needed))
        elif issubclass(kind, BaseException):
            yield kind("message")


def values():
    """Return a value of each class that has values, by the name of the class, and a few more."""
    made = (*values_of_a_queue(), *values_made_by_hand(), *errors())
    by_name = {type(each).__name__: each for each in made}
    if hasattr(buquet.Task, "declared_type"):
        by_name |= tasks_of_0_6()
    if hasattr(buquet.Queue, "on_cancelled"):
        by_name |= values_of_0_7()
    return by_name


def main():
    def pickles(by_name):
        return {name: b64encode(pickle.dumps(it, 4)).decode() for name, it in by_name.items()}

    logging.disable()
    made = values()
    sections = {"classes": pickles(classes()), "values": pickles(made), "reported": plain(made)}
    sys.stdout.write(dumps(sections))


if __name__ == "__main__":
    main()
