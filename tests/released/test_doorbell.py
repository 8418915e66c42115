"""Release 0.3.0 knows no doorbell: it passes over the object, and its producers don't ring."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from buquet import Queue, Worker
from buquet.core.keys import DOORBELL
from tests.released.code import released_package
from tests.support.helpers import World
from tests.support.processes import await_true
from tests.support.s3_servers import new_prefix

ACTS = """
import json, random, sys, threading
from collections import Counter
from datetime import timedelta
from buquet import Queue, Sweeper, TaskStatus, Worker
from buquet.store import MemoryStore
from buquet.testing import FakeClock, FaultyStore

def act(objects):
    clock = FakeClock()
    store = FaultyStore(MemoryStore(clock))
    for key, body in objects.items():
        store.store.put(key, body.encode())
    queue = Queue(store, by="old", chance=random.Random(1))
    worker = Worker(queue, check=False)
    worker.task("job")(lambda input: input)
    queue.submit_many([("job", 1), ("job", 2)])
    queue.submit("job", delay=timedelta(days=9))

    def idle():
        running = threading.Thread(target=worker.run)
        running.start()
        for _ in range(120):
            clock.await_waiters(4)  # the poller, heartbeat, watchdog and sweeper
            clock.advance(seconds=1)
        clock.await_waiters(4)
        worker.stop()
        running.join()

    acts = {
        "drain": lambda: [worker.drain(), queue.submit("job", ttl_seconds=60)],  # for the sweep
        "stats": queue.stats,
        "list": lambda: [list(queue.list(status)) for status in (None, *TaskStatus)],
        "sweep": Sweeper(queue, threads=1).sweep_once,
        "full sweep": lambda: Sweeper(queue, threads=1).sweep_once(full=True),
        "prune": lambda: queue.prune(older_than=timedelta(days=1)),
        "idle": idle,
    }
    found = {}
    for name, each in acts.items():
        store.calls.clear()
        found[name] = [repr(each()), Counter(call.op for call in store.calls)]
        clock.advance(days=1)
    assert all(store.get(key).body.decode() == body for key, body in objects.items())
    return found

print(json.dumps([act({}), act(json.loads(sys.argv[1]))]))
"""


@pytest.fixture
def old_python(tmp_path):
    def run(*arguments, **variables):
        environment = os.environ | variables | {"PYTHONPATH": str(released_package("3a1502c"))}
        options = {"capture_output": True, "text": True, "timeout": 90, "cwd": tmp_path}
        done = subprocess.run([sys.executable, *arguments], env=environment, check=False, **options)
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout

    return run


def test_doorbell_changes_neither_results_nor_requests_of_0_3(old_python):
    world = World()
    world.queue().submit("job")
    objects = {DOORBELL: world.store.get(DOORBELL).body.decode()}

    without, beside = json.loads(old_python("-c", ACTS, json.dumps(objects)))

    assert beside == without
    assert all(requests["list"] for _, requests in beside.values())


def test_a_new_worker_runs_the_task_of_a_0_3_producer(old_python, seaweed):
    prefix = new_prefix()
    script = "import buquet; print(buquet.connect().submit('job').id)"
    with Queue(seaweed.store(prefix)) as queue, ThreadPoolExecutor(1) as pool:
        worker = Worker(queue, poll_max=timedelta(seconds=1), lease=timedelta(seconds=3))
        worker.task("job")(lambda input: "new")
        running = pool.submit(worker.run)
        try:
            await_true(queue.workers)
            task_id = old_python("-c", script, BUQUET_URL=seaweed.url(prefix), **seaweed.env)
            task = queue.wait(task_id.strip(), timeout=60)
        finally:
            worker.stop()
        running.result(30)

    assert task.result() == "new"
