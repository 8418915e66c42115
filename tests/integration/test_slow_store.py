"""Real workers keep their deadlines when every request to SeaweedFS becomes slower."""

import json
import os
import subprocess
import sys
import threading
from contextlib import ExitStack

import pytest

from buquet import Queue
from tests.support import fault_proxy
from tests.support.processes import await_true, worker_process
from tests.support.s3_servers import new_prefix

APP = """
import time
from buquet import Worker, connect

worker = Worker(connect(), sweep_interval=3600)
worker.task("work", timeout_seconds=3600)(lambda seconds: time.sleep(seconds))
worker.task("report")(lambda input: None)
"""


def send_traffic(queue, seconds):
    """Each second, submit four urgent tasks and a paused one. Return the ids of both kinds."""
    urgent_ids, paused_ids = [], []
    for _ in range(seconds):
        paused_ids.append(queue.submit("report", ttl=5).id)
        for _ in range(4):
            urgent_ids.append(queue.submit("work", 0.2, ttl=15).id)
            queue.store.clock.sleep(0.2)
    return urgent_ids, paused_ids


@pytest.mark.heavy
def test_slower_store_delays_neither_starts_nor_expiry(seaweed, tmp_path, record_property):
    (tmp_path / "app.py").write_text(APP)
    is_slow = threading.Event()
    prefix = new_prefix()

    def answer(exchange):
        return fault_proxy.delay(0.3 if is_slow.is_set() else 0)(exchange)

    with (
        fault_proxy.failing(seaweed, fault_proxy.Fault("slow", answer, 1), seed=1) as proxy,
        Queue(seaweed.store(prefix)) as queue,
        ExitStack() as stack,
    ):
        environment = os.environ | proxy.server.env | {"BUQUET_URL": proxy.server.url(prefix)}

        def start_worker(threads):
            # Its log would fill the pipe, which nobody reads until the end.
            to_file = ("sh", "-c", 'exec "$@" 2>>workers.log', "sh")
            arguments = (environment, "app:worker", f"--threads={threads}")
            stack.enter_context(worker_process(*arguments, prefix=to_file, folder=tmp_path))

        queue.pause("report")
        queue.submit_many([("work", 600)] * 2)
        start_worker(threads=2)
        await_true(lambda: len(list(queue.list("running"))) == 2)
        start_worker(threads=16)
        await_true(lambda: len(list(queue.workers())) == 2)
        send_traffic(queue, 10)

        is_slow.set()
        urgent_ids, paused_ids = send_traffic(queue, 60)
        send_traffic(queue, 15)
        command = [sys.executable, "-m", "buquet", "list", "--status=expired", "--json", "--all"]
        listed = json.loads(subprocess.check_output(command, env=environment))

        assert {task.status for task in queue.wait(urgent_ids, timeout=60)} == {"completed"}
        assert {task["id"] for task in listed} >= set(paused_ids)
        delays = [task.ended_at - task.expires_at for task in map(queue.get, paused_ids)]
        record_property("longest expiry delay", max(delays).total_seconds())
