"""Real workers lose their store together for longer than a lease, and keep their tasks."""

import os
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from buquet import Queue, connect
from tests.support import fault_proxy
from tests.support.processes import (
    WORKER,
    await_runs,
    await_true,
    runs_of,
    suspend_between_writes,
    worker_process,
)
from tests.support.s3_servers import new_prefix

THREADS = 4

FAULTS = {
    "refuses": fault_proxy.refuse("503 Slow Down", "SlowDown"),
    "hangs": lambda exchange: exchange.pause(15),
}


@pytest.fixture
def environment(tmp_path):
    (tmp_path / "runs").mkdir()
    return os.environ | {"RUNS": str(tmp_path / "runs"), "GATE": str(tmp_path / "gate")}


@contextmanager
def busy_workers(queue, environment, count, lease):
    """Yield workers that run tasks until the block ends. Each task must complete in one attempt."""
    numbers = range(count * THREADS)
    tasks = [queue.submit("note", {"number": n, "wait": True}, max_retries=n % 2) for n in numbers]
    with ExitStack() as stack:
        processes = []
        for _ in range(count):
            # Its log would fill the pipe, which nobody reads until the end.
            prefix = ("sh", "-c", f'exec "$@" 2>>"{environment["RUNS"]}.log"', "sh")
            worker = worker_process(environment, WORKER, f"--lease={lease}s", prefix=prefix)
            processes.append(stack.enter_context(worker))
        await_runs(environment, len(tasks))
        yield processes
        await_true(lambda: count_live_workers(queue) == count)
        Path(environment["GATE"]).touch()
        ended = queue.wait([task.id for task in tasks], timeout=60)

    assert [(task.output, task.lost_count) for task in ended] == [(n, 0) for n in numbers]
    assert sum(map(len, runs_of(environment).values())) == len(tasks)


def count_live_workers(queue):
    return sum(not record.is_lapsed_at(queue.now()) for record in queue.workers())


@pytest.mark.heavy
@pytest.mark.parametrize("fault", FAULTS)
def test_an_outage_of_the_bucket_and_a_sweep_repeat_no_task(seaweed, environment, fault):
    is_down = threading.Event()

    def answer(exchange):
        act = FAULTS[fault] if is_down.is_set() else fault_proxy.delay(0)
        return act(exchange)

    prefix = new_prefix()
    with (
        fault_proxy.failing(seaweed, fault_proxy.Fault(fault, answer, 1), seed=1) as proxy,
        Queue(seaweed.store(prefix)) as queue,
    ):
        environment |= proxy.server.env | {"BUQUET_URL": proxy.server.url(prefix)}
        with busy_workers(queue, environment, 4, lease=60):
            is_down.set()
            queue.store.clock.sleep(75)
            assert not count_live_workers(queue)
            is_down.clear()
            subprocess.run([sys.executable, "-m", "buquet", "sweep"], env=environment, check=True)


@pytest.mark.heavy
def test_workers_on_sqlite_that_are_suspended_together_repeat_no_task(environment, tmp_path):
    environment["BUQUET_URL"] = f"sqlite:///{tmp_path / 'queue.db'}"
    with (
        connect(environment["BUQUET_URL"]) as queue,
        busy_workers(queue, environment, 3, lease=12) as processes,
    ):
        for process in processes:
            suspend_between_writes(process, environment)
        await_true(lambda: not count_live_workers(queue))
        for process in processes:
            process.send_signal(signal.SIGCONT)
            queue.store.clock.sleep(2)  # in which it sweeps, while the others are still suspended
