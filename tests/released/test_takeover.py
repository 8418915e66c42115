"""Workers of the last release and of this code finish each other's tasks after a kill."""

import json
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from buquet import connect
from buquet.core import keys
from tests.released import RELEASES
from tests.released.code import ROOT, released_package
from tests.support.processes import await_true, worker_process

APP = """
import json, os, sys, time
from pathlib import Path
import buquet
from buquet import Limit, Worker, connect

queue = connect()
worker = Worker(queue, threads=8, lease=3, poll_max=1, sweep_interval=1)

def work(input, context):
    if "HANGS" in os.environ:
        Path(f"{context.task.id}.begun").touch()
        time.sleep(100)
    return {"size": len(input), "by": buquet.__file__}

worker.task("plain")(work)
worker.task("limited", limit=Limit("slots", concurrency=2))(work)
worker.task("row", fair=lambda input: input)(work)

def submit():
    tasks = [
        queue.submit("limited", "x", priority=3),
        queue.submit("plain", "x" * 70_000, priority=2, ttl=600),
        queue.submit("row", "Ann", priority=2),
        *queue.submit_many([("row", "Ann"), ("row", "Bob")]),
        queue.submit("plain", "x", priority=1, unique="of both producers"),
        *queue.submit_many([("plain", "x"), ("limited", "x")] * 5),
    ]
    tasks.append(queue.submit("plain", "x", depends_on=tasks))
    tasks.append(queue.submit("plain", "late", depends_on=tasks, ttl=0.5))
    print(json.dumps([task.id for task in tasks]))

def wait():
    print(json.dumps([
        [task.id, task.status, len(task.input), task.output, [it.event for it in task.history]]
        for task in queue.wait(sys.argv[1:], timeout=90)
    ]))
"""


@pytest.mark.each_value_once
@pytest.mark.parametrize("on", ["sqlite", "seaweed"])
@pytest.mark.parametrize("order", [1, -1], ids=["upgrade", "way back"])
def test_a_killed_workers_tasks_end_once_on_the_other_version(tmp_path, request, on, order):
    def call(environment, function, *arguments):
        command = [sys.executable, "-c", f"import app; app.{function}()", *arguments]
        return json.loads(subprocess.check_output(command, env=environment, cwd=tmp_path))

    def begun():
        return {path.stem for path in tmp_path.glob("*.begun")}

    (tmp_path / "app.py").write_text(APP)
    place, options = {"BUQUET_URL": f"sqlite:///{tmp_path}/queue.db"}, {}
    if on == "seaweed":
        server = request.getfixturevalue(on)
        place = {"BUQUET_URL": server.url(), "BUQUET_ENDPOINT_URL": server.endpoint}
        options = {"endpoint_url": server.endpoint}
    old = os.environ | place | {"PYTHONPATH": str(released_package(RELEASES[-1]))}
    new = os.environ | place | {"PYTHONPATH": str(ROOT)}
    killed, survivor = [old, new][::order]
    ids = sorted({*call(killed, "submit"), *call(survivor, "submit")})
    with connect(place["BUQUET_URL"], **options) as queue:
        entries = [keys.parse_entry(each.key) for each in queue.store.list(keys.READY)]
    tenants = {entry.tenant for entry in entries if entry and entry.tenant}
    assert len(tenants) == 2, "Both producers must give a tenant the same label."

    with worker_process(killed | {"HANGS": "1"}, "app:worker", folder=tmp_path) as process:
        await_true(lambda: len(begun()) == 8, 60)
        with worker_process(survivor, "app:worker", folder=tmp_path):
            process.kill()
            tasks = call(killed, "wait", *ids)

    assert call(survivor, "wait", *ids) == tasks
    assert Counter(status for _, status, *_ in tasks) == {"completed": 33, "expired": 2}
    assert {id for id, *_, events in tasks if "recovered" in events} >= begun()
    for _, status, size, output, events in tasks:
        assert events.count(status) == 1
        if status == "completed":
            assert output["size"] == size
            assert Path(output["by"]).is_relative_to(survivor["PYTHONPATH"])
