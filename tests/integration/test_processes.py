"""Worker processes: stopped, killed, held, and kept going by a supervisor."""

import os
import re
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from urllib.request import urlopen

import psutil
import pytest

from buquet import Queue, RetryPolicy, TaskStatus, Worker, connect
from tests.support.helpers import at_work
from tests.support.processes import (
    REPO,
    WORKER,
    as_process_1,
    await_runs,
    await_true,
    end,
    is_gone,
    runs_of,
    suspend_between_writes,
    worker_process,
)

WAITING = {"wait": True, "number": 7}


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    """What a worker process finds in its environment: a store, and where to note its runs."""
    runs = tmp_path / "runs"
    runs.mkdir()
    url = f"sqlite:///{tmp_path / 'queue.db'}"
    gate = str(tmp_path / "gate")
    return dict(os.environ) | {"RUNS": str(runs), "GATE": gate, "BUQUET_URL": url}


@pytest.fixture
def queue(environment: dict[str, str]) -> Iterator[Queue]:
    """The same queue, for looking at what the workers do."""
    with connect(environment["BUQUET_URL"]) as queue:
        yield queue


# --- stopping


def test_a_task_that_outlasts_the_grace_period_is_retried_at_once(
    environment: dict[str, str], queue: Queue
) -> None:
    task = queue.submit("note", WAITING)
    with worker_process(environment, WORKER, "--grace=200ms", "--lease=10m") as worker:
        await_runs(environment, 1)
        worker.send_signal(signal.SIGHUP)  # which asks for the same as SIGTERM
        end(worker, within=5)
    cut_off = queue.get(task.id)
    heir = Worker(queue)
    heir.task("note")(lambda input: input["number"])
    heir.drain()

    assert worker.returncode == 0
    assert (cut_off.status, cut_off.attempt) == (TaskStatus.PENDING, 1)
    assert queue.get(task.id).output == 7


def test_worker_suspended_past_its_lease_overwrites_nothing(
    environment: dict[str, str], queue: Queue
) -> None:
    task = queue.submit("note", WAITING)
    often = timedelta(seconds=0.5)
    other = Worker(queue, threads=1, poll_max=often, sweep_interval=2 * often)
    other.task("note")(lambda _: "by the other")
    with worker_process(environment, WORKER, "--lease=1s") as held:
        await_runs(environment, 1)
        suspend_between_writes(held, environment)
        Path(environment["GATE"]).touch()
        with at_work(other):
            queue.wait(task.id, timeout=30)
            ended = queue.get(task.id)
            held.send_signal(signal.SIGCONT)
            held.send_signal(signal.SIGTERM)
            told = end(held)

    assert held.returncode == 0
    assert queue.get(task.id) == ended
    assert ended.output == "by the other"
    assert told.count("has lost task") == 1


# --- a supervisor


def test_a_task_that_takes_its_process_down_fails_alone(
    environment: dict[str, str], queue: Queue
) -> None:
    inputs = [("mixed", None if number == 50 else number) for number in range(100)]
    soon = RetryPolicy(initial_seconds=0.1, factor=1)
    tasks = queue.submit_many(inputs, retry_policy=soon)
    with worker_process(environment, WORKER, "--processes=2", "--lease=2s") as workers:
        ended = queue.wait([task.id for task in tasks], timeout=60)
        workers.send_signal(signal.SIGTERM)
        told = end(workers)

    assert workers.returncode == 0
    assert Counter(task.status for task in ended) == {"completed": 99, "failed": 1}
    assert "worker lost" in str(ended[50].last_error)
    assert "exited with code 9; another will replace it in 0.5 s." in told


def test_processes_stop_when_their_supervisor_is_killed(
    environment: dict[str, str], queue: Queue
) -> None:
    task = queue.submit("sleep", 1)
    with worker_process(environment, WORKER, "--processes=2") as workers:
        await_runs(environment, 1)
        await_true(lambda: len(queue.workers()) == 2)
        workers.kill()
        told = end(workers)  # all have closed stderr

    assert told.count("The supervisor is gone") == 2
    assert told.count("has stopped.") == 2
    assert queue.get(task.id).status is TaskStatus.COMPLETED


def test_processes_that_leave_after_some_tasks_are_replaced_until_nothing_is_due(
    environment: dict[str, str], queue: Queue
) -> None:
    tasks = queue.submit_many([("sleep", 0) for _ in range(3)], batch_size=1)
    arguments = ("--processes=1", "--threads=1", "--max-tasks=2", "--burst")
    with worker_process(environment, WORKER, *arguments) as workers:
        end(workers)

    assert workers.returncode == 0
    ran_by = Counter(queue.get(task.id).output for task in tasks)
    assert sorted(ran_by.values()) == [1, 2]


LEAKING_APP = """
import os, time
from buquet import Worker, connect

worker = Worker(connect())
leaked = []

@worker.task("leak")
def leak(_):
    leaked.append(b"x" * 40_000_000)
    time.sleep(0.05)
    return os.getpid()
"""


def test_leaking_processes_are_replaced_and_each_task_runs_once(environment, queue, tmp_path):
    (tmp_path / "leaking.py").write_text(LEAKING_APP)
    tasks = [queue.submit("leak") for _ in range(50)]
    arguments = ("leaking:worker", "--processes=2", "--max-memory=300MB", "--burst")
    environment |= {"PYTHONPATH": str(REPO)}
    with worker_process(environment, *arguments, folder=tmp_path) as workers:
        log = end(workers, within=120)

    ended = [queue.get(task.id) for task in tasks]
    sizes = [int(size) for size in re.findall(r"Reached max_memory \(using (\d+) MB", log)]
    assert workers.returncode == 0
    assert {(task.status, task.attempt) for task in ended} == {("completed", 1)}
    assert len(sizes) == log.count("has pid") - 2 >= 2
    assert min(sizes) > 300


MAPPING_APP = """
import mmap, os, tempfile, time
from buquet import Worker, connect

worker = Worker(connect(), threads=1)
kept = []

def leak(_):
    kept.append(b"x" * 40_000_000)
    time.sleep(0.05)
    return os.getpid()

def leak_shared_memory(_):
    kept.append(mmap.mmap(-1, 40_000_000))
    kept[-1].write(bytes(40_000_000))
    time.sleep(0.05)
    return os.getpid()

def read_mapped_file(_):
    with tempfile.TemporaryFile(dir="/var/tmp") as file:  # /tmp may be in memory
        file.truncate(40_000_000)
        kept.append(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
    kept[-1].find(b"missing")
    time.sleep(0.05)
    return os.getpid()

worker.task("isolated-leak", isolate=True)(leak)
worker.task("isolated-shared-leak", isolate=True)(leak_shared_memory)
worker.task("isolated-map", isolate=True)(read_mapped_file)
worker.task("map")(read_mapped_file)
"""


def run_with_max_memory(environment, queue, folder, task_type):
    """Run twelve tasks, check that each ran once, and return the log and their process ids."""
    (folder / "mapping.py").write_text(MAPPING_APP)
    tasks = [queue.submit(task_type) for _ in range(12)]
    arguments = ("mapping:worker", "--max-memory=200MB", "--burst")
    environment |= {"PYTHONPATH": str(REPO)}
    with worker_process(environment, *arguments, folder=folder) as worker:
        log = end(worker, within=120)

    ended = [queue.get(task.id) for task in tasks]
    assert worker.returncode == 0
    assert {(task.status, task.attempt) for task in ended} == {("completed", 1)}
    return log, Counter(task.output for task in ended)


@pytest.mark.parametrize("task_type", ["isolated-leak", "isolated-shared-leak"])
def test_leaking_isolated_child_is_replaced_between_tasks(environment, queue, tmp_path, task_type):
    log, tasks_by_pid = run_with_max_memory(environment, queue, tmp_path, task_type)

    sizes = re.findall(r"child process has reached max_memory \(using (\d+) MB", log)
    assert len(tasks_by_pid) - len(sizes) in (0, 1)
    assert min(map(int, sizes)) > 200
    assert 1 < max(tasks_by_pid.values()) <= 5


@pytest.mark.parametrize("task_type", ["map", "isolated-map"])
def test_mapped_files_do_not_count_as_memory(environment, queue, tmp_path, task_type):
    log, tasks_by_pid = run_with_max_memory(environment, queue, tmp_path, task_type)

    assert len(tasks_by_pid) == 1
    assert "max_memory" not in log


def test_a_successor_runs_tasks_beside_a_lingering_process_and_a_stop_ends_both(environment, queue):
    long = queue.submit("note", WAITING)
    arguments = ("--processes=1", "--max-tasks=1", "--grace=0s", "--lease=60s", "--metrics-port=0")
    with worker_process(environment, WORKER, *arguments) as workers:
        metrics_url = re.search(r"http://\S+/metrics", workers.stderr.readline())[0]

        def has_metric(line):
            with urlopen(metrics_url, timeout=30) as response:
                return line in response.read().decode()

        await_runs(environment, 1)
        assert queue.wait(queue.submit("sleep", 0).id, timeout=60).status == "completed"
        await_true(lambda: has_metric('buquet_tasks_completed_total{task_type="sleep"} 1'))
        assert has_metric('buquet_tasks_claimed_total{task_type="note"} 1')
        assert len(runs_of(environment)[long.id]) == 1
        workers.send_signal(signal.SIGTERM)
        end(workers)

    assert workers.returncode == 0
    assert queue.get(long.id).status == "pending"


def test_supervisor_and_each_process_write_health_files(
    environment: dict[str, str], tmp_path: Path
) -> None:
    path = tmp_path / "health"
    with worker_process(environment, WORKER, "--processes=2", f"--health-file={path}") as workers:
        await_true(path.exists)
        first = path.stat().st_mtime_ns
        await_true(lambda: path.stat().st_mtime_ns > first)
        workers.send_signal(signal.SIGTERM)
        end(workers)

    assert {"health", "health.1", "health.2"} <= {each.name for each in tmp_path.iterdir()}
    assert workers.returncode == 0


# --- forked by others

FORKING = """
import multiprocessing, os
from buquet import Worker, connect

forking = multiprocessing.get_context("fork")
both_are_at_it = forking.Barrier(2)
with connect(os.environ["BUQUET_URL"]) as queue:
    worker = Worker(queue, threads=1)

    @worker.task("job")
    def job(input):
        both_are_at_it.wait(20)

    children = [forking.Process(target=worker.run, kwargs={"burst": True}) for _ in range(2)]
    for child in children:
        child.start()
    for child in children:
        child.join()
    assert [child.exitcode for child in children] == [0, 0]
"""


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_forked_children_with_the_worker_of_their_parent_are_two_workers(
    environment: dict[str, str], queue: Queue
) -> None:
    tasks = queue.submit_many([("job", number) for number in range(2)])  # of one batch

    done = subprocess.run(
        [sys.executable, "-c", FORKING],
        cwd=REPO,
        env=environment | {"PYTHONWARNINGS": "ignore"},  # of threads and fork, which is the point
        capture_output=True,
        text=True,
        check=False,
        timeout=90,
    )

    assert (done.returncode, done.stderr) == (0, "")
    found = [queue.get(task.id) for task in tasks]
    events = [[revision.event for revision in task.history] for task in found]
    assert events == [["created", "claimed", "completed"]] * 2
    assert len({task.history[1].by for task in found}) == 2


# --- as process 1


@pytest.mark.parametrize(
    "more",
    [[], ["--processes=1"]],
    ids=["alone", "supervisor"],
)
def test_pid_1_handles_signals_and_reaps_orphaned_processes(
    environment: dict[str, str], queue: Queue, more: list[str]
) -> None:
    unshare = as_process_1()
    task = queue.submit("leave_behind", "sleep 0.1")
    with worker_process(environment, WORKER, *more, prefix=unshare) as running:
        assert queue.wait(task.id, timeout=30).status is TaskStatus.COMPLETED
        (process_1,) = psutil.Process(running.pid).children()
        if more:
            await_true(lambda: len(process_1.children()) == 1)
            assert not any(is_gone(each.pid) for each in process_1.children())
        process_1.terminate()
        told = end(running)

    assert running.returncode == 0
    assert "has stopped." in told
