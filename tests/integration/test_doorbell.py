"""The doorbell between real processes on SeaweedFS, and over a network that fails."""

import os
import subprocess
import sys
import threading
from itertools import takewhile
from unittest.mock import Mock, patch

import pytest

from buquet import Queue
from buquet.concurrency.threads import call_in_thread
from buquet.core.doorbell import BUSY_RING_GAP_SECONDS
from buquet.core.keys import DOORBELL
from tests.support import fault_proxy
from tests.support.fault_proxy import Fault, failing
from tests.support.processes import await_true, worker_process
from tests.support.s3_servers import new_prefix

APP = """
from buquet import Worker, connect

worker = Worker(connect())
worker.task("job")(lambda input: None)
"""

PRODUCER = """
import sys
from buquet import connect

queue = connect()
for _ in sys.stdin:
    print(queue.submit("job").id, flush=True)
"""


def is_read(request):
    return request[0] == "GET" and request[1].endswith(DOORBELL)


def is_poll(request):
    return "list-type=2" in request[1] and "ready" in request[1]


def test_an_idle_worker_lists_when_a_producer_has_rung(seaweed, proxy_for, tmp_path):
    (tmp_path / "app.py").write_text(APP)
    prefix, proxy, tasks = new_prefix(), proxy_for(seaweed), 5
    place, of_worker = os.environ | {"BUQUET_URL": seaweed.url(prefix)}, proxy.requests
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}

    def run_task():
        """Return the worker's requests from the end of a submit to the claim."""
        threading.Event().wait(1.5 * BUSY_RING_GAP_SECONDS)
        print(file=producer.stdin, flush=True)
        task_id, begun = producer.stdout.readline().strip(), len(of_worker)
        batch_id = queue.wait(task_id, timeout=60).batch_id
        claim = next(at for at, (_, path) in enumerate(of_worker) if batch_id in path)
        return of_worker[begun:claim]

    with (
        Queue(seaweed.store(prefix)) as queue,
        worker_process(place | proxy.server.env, "app:worker", folder=tmp_path),
        subprocess.Popen(
            [sys.executable, "-c", PRODUCER], env=place | seaweed.env, **pipes
        ) as producer,
    ):
        await_true(lambda: any(map(is_read, of_worker)), 60)
        waits = [run_task() for _ in range(tasks)]

    reads = [sum(map(is_read, takewhile(lambda each: not is_poll(each), wait))) for wait in waits]
    assert max(reads) <= 2  # one may have been on its way


@pytest.mark.parametrize("method", ["GET", "PUT"])
@pytest.mark.parametrize(
    "act",
    [fault_proxy.delay(60), fault_proxy.refuse("503 Slow Down", "SlowDown")],
    ids=["hangs", "503"],
)
def test_a_ring_that_fails_holds_a_submit_for_under_a_second_and_is_sent_once(seaweed, method, act):
    arrivals, rings = [], []

    def start_ring(*arguments, **options):
        rings.append(Mock(wraps=call_in_thread(*arguments, **options)))
        return rings[-1]

    def meet(exchange):
        if exchange.command == method and exchange.path.endswith(DOORBELL):
            arrivals.append(exchange.path)
            return act(exchange)
        return fault_proxy.delay(0)(exchange)

    with (
        failing(seaweed, Fault("ring", meet, share=1), seed=1) as proxy,
        Queue(proxy.server.store()) as queue,
        patch("buquet.ledger.doorbell.call_in_thread", start_ring),
    ):
        task = queue.submit("job")
        [ring] = rings
        [wait] = ring.method_calls
        await_true(ring.done)

        assert queue.get(task.id).status == "pending"
    assert len(arrivals) == 1
    assert wait.args[0] < 1


def test_a_process_that_exits_right_after_a_submit_has_rung(seaweed):
    prefix = new_prefix()
    script = "import os, buquet; buquet.connect().submit('job'); os._exit(0)"
    with failing(seaweed, Fault("far away", fault_proxy.delay(0.05), share=1), seed=1) as proxy:
        environment = os.environ | proxy.server.env | {"BUQUET_URL": seaweed.url(prefix)}
        subprocess.run([sys.executable, "-c", script], env=environment, check=True, timeout=60)

    with Queue(seaweed.store(prefix)) as queue:
        (task,) = queue.list()
        assert queue.ledger.doorbell.read().ring.at >= task.created_at.timestamp()
