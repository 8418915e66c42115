"""Beside 0.5, a task never gets the wrong progress, and resuming costs no request or byte."""

import json

from buquet import RescheduleError, Worker, connect
from tests.released.code import ROOT, released_package, run_program

CHANGES = """
import json, sys
from buquet import Worker, connect

queue, ids = connect(sys.argv[1]), json.loads(sys.argv[2])
for key, input in dict(replaced="y", equal="x", large="y" * 70_000, long_ago="y").items():
    queue.submit("job", input, unique=key, on_conflict="replace", delay=600)
for key in ("retried", "completed"):
    queue.run_now(ids[key])
worker = Worker(queue)
worker.task("job")(lambda input, context: 1 / (context.task.id == ids["completed"]))
worker.drain()
for key in ["replayed", *["long_ago"] * 30]:
    queue.cancel(ids[key])
    queue.replay(ids[key])
queue.cancel(ids["resubmitted"])
print(queue.resubmit(ids["resubmitted"]).id)
"""

COSTS = """
import json, random
from attrs import evolve
from buquet import Queue, Worker
from buquet.store import MemoryStore
from buquet.testing import FakeClock, FaultyStore

def handler(reports, context):
    if reports:
        context.report_progress(0.5)
    raise OSError

found = []
for reports in (True, False):
    store = FaultyStore(MemoryStore(FakeClock()))
    worker = Worker(Queue(store, chance=random.Random(1), by="ann"), check=False)
    worker.settings = evolve(worker.settings, id="worker")
    worker.task("job")(handler)
    worker.queue.submit("job", reports)
    worker.drain(retries=True)
    found.append([call.op for call in store.calls])
[batch] = store.list("tasks/")
print(json.dumps([*found, store.get(batch.key).body.decode()]))
"""


def test_progress_outlasts_the_changes_of_0_5_only_where_it_still_applies(tmp_path):
    def handler(input, context):
        context.report_progress(0.5)
        raise RescheduleError(600)

    kept = {"retried", "replayed", "resubmitted"}
    inputs = dict.fromkeys([*kept, "replaced", "equal", "long_ago", "completed"], "x")
    inputs["large"] = "x" * 70_000
    url = f"sqlite:///{tmp_path}/queue.db"
    with connect(url) as queue:
        ids = {key: queue.submit("job", input, unique=key).id for key, input in inputs.items()}
        worker = Worker(queue)
        worker.task("job")(handler)
        worker.drain()
        assert all(queue.get(task_id).last_progress for task_id in ids.values())

        ids["copy"] = run_program(released_package("85f78b7e"), CHANGES, url, json.dumps(ids))

        assert {key for key in ids if queue.get(ids[key]).last_progress} == kept


def test_attempts_match_0_5_in_requests_and_without_progress_in_bytes():
    *requests, body = json.loads(run_program(ROOT, COSTS))
    without_run_times = body.replace(',"ran_ms":0', "")

    assert [*requests, without_run_times] == json.loads(
        run_program(released_package("85f78b7e"), COSTS)
    )
