"""Eight real processes share limits and run a join, while some are killed."""

import os
from bisect import bisect_right
from contextlib import ExitStack

import pytest

from buquet import connect
from tests.support.marks import heavy
from tests.support.processes import await_true, worker_process

APP = """
import fcntl, os, signal, time
from datetime import timedelta
from buquet import Limit, Registry, Worker, connect

tasks = Registry()

@tasks.task("sync", limit=Limit("sync", concurrency=1, per="customer"), give_up_on=OSError)
def sync(customer, kills, context):
    with open(f"{customer}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # fails if two overlap
        time.sleep(0.1)
        if kills and not os.path.exists(context.task.id):
            open(context.task.id, "w").close()
            os.kill(os.getpid(), signal.SIGKILL)

@tasks.task("call", limit=Limit("api", rate="20/s"))
def call():
    pass

@tasks.task("join")
def join(context):
    return sum(each.status == "completed" for each in context.dependencies)
"""
WORKER = "worker = Worker(connect(), tasks, lease=timedelta(seconds=12))"


@pytest.mark.parametrize("on", [heavy("sqlite"), "seaweed"])
def test_limits_hold_and_slots_of_killed_workers_are_freed(tmp_path, request, on):
    (tmp_path / "app.py").write_text(APP + WORKER)
    place, options = {"BUQUET_URL": f"sqlite:///{tmp_path}/queue.db"}, {}
    if on == "seaweed":
        server = request.getfixturevalue(on)
        place = {"BUQUET_URL": server.url(), "BUQUET_ENDPOINT_URL": server.endpoint}
        options = {"endpoint_url": server.endpoint}
    exec(APP, app := {"__name__": "app"})

    with ExitStack() as stack:
        queue = stack.enter_context(connect(place["BUQUET_URL"], **options))
        app["tasks"].bind(queue)
        arguments = (os.environ | place, "app:worker")
        workers = [
            stack.enter_context(worker_process(*arguments, folder=tmp_path)) for _ in range(8)
        ]
        await_true(lambda: len(queue.workers()) == 8, 90)
        syncs = [app["sync"].submit(n % 5, kills=n in (7, 23, 41)) for n in range(60)]
        calls = queue.submit_many([("call", {})] * 200, batch_size=5)
        join = app["join"].using(depends_on=syncs + calls).submit()

        assert queue.wait(join.id, timeout=100).result() == 260
        assert 1 <= sum(each.poll() is not None for each in workers) <= 3
        histories = [task.history for task in queue.list(task_type="call")]

    starts = sorted(r.at.timestamp() for each in histories for r in each if r.event == "claimed")
    for seconds in (1, 5):
        most = max(bisect_right(starts, at + seconds) - n for n, at in enumerate(starts))
        assert most <= 20 * (seconds + 1) + 1
