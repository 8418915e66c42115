"""`worker.start()` runs a worker in the background, until it is stopped or the program ends."""

import asyncio
import os
import signal
import subprocess
import sys
import threading

import pytest

from buquet import ConfigurationError, PermanentError, Registry, Worker, WorkerStopping, connect
from buquet.client.schedules import Periodic
from buquet.worker import worker as worker_module
from buquet.worker.timer import Timer
from tests.support.processes import await_true


@pytest.fixture
def worker():
    before = set(threading.enumerate())
    worker = Worker(connect("memory:"), threads=1)
    worker.task("double")(lambda number: 2 * number)
    yield worker
    worker.stop()
    await_true(lambda: set(threading.enumerate()) <= before)


def test_it_starts_once_and_again_after_a_stop(worker):
    events = []
    worker.on_startup(lambda: events.append("up"))
    worker.on_shutdown(lambda: events.append("down"))
    handler = signal.getsignal(signal.SIGTERM)

    worker.stop()
    worker.start()
    assert len(worker.queue.workers()) == 1
    worker.start()
    assert len(worker.queue.workers()) == 1
    worker.stop()
    worker.start()

    assert events == ["up", "down", "up"]
    assert signal.getsignal(signal.SIGTERM) is handler
    assert worker.queue.wait(worker.queue.submit("double", 2).id, timeout=30).output == 4


def test_a_failed_task_is_reported_once(worker):
    failed = []
    stopped = threading.Event()
    worker.on_failed(lambda task: failed.append(task.id))
    worker.on_shutdown(stopped.set)

    @worker.task("fail")
    def fail(_):
        worker.stop()
        raise PermanentError("No.")

    task = worker.queue.submit("fail")
    worker.start()

    assert stopped.wait(30)
    assert failed == [task.id]


def test_it_raises_the_error_of_a_startup_hook(worker):
    worker.on_startup(lambda: 1 / 0)

    with pytest.raises(ZeroDivisionError):
        worker.start()


@pytest.mark.long
def test_it_raises_if_no_child_can_start(worker):
    worker.task("isolated", isolate=True)(lambda _: None)

    with pytest.raises(ConfigurationError, match="queue in memory"):
        worker.start()


def test_a_later_failure_is_logged(worker, monkeypatch, caplog):
    worker.start()

    with monkeypatch.context() as patch:
        patch.setattr(type(worker.queue.store), "list", lambda *_, **__: 1 / 0)
        await_true(lambda: "The worker has failed" in caplog.text)


@pytest.mark.parametrize("how", ["start", "run"])
def test_a_stop_can_wait_for_the_results_and_the_shutdown_hooks(worker, how):
    begun, events = threading.Event(), []
    worker.on_success(lambda _: events.append("success"))
    worker.on_shutdown(lambda: events.append("down"))

    @worker.task("outlast")
    def outlast(_, context):
        begun.set()
        with pytest.raises(WorkerStopping):
            await_true(context.raise_if_stopping)

    task = worker.queue.submit("outlast")
    threading.Thread(target=getattr(worker, how)).start()
    assert begun.wait(30)

    worker.stop(wait=True)

    assert (events, worker.queue.workers()) == (["success", "down"], ())
    assert worker.queue.get(task.id).status == "completed"


def test_a_stop_does_not_wait_for_a_worker_that_is_not_running(worker):
    worker.stop(wait=True)
    worker.start()
    worker.stop(wait=True)
    worker.stop(wait=True)

    assert worker.queue.workers() == ()


@pytest.mark.parametrize("how", ["start", "run"])
@pytest.mark.parametrize(
    "place",
    ["handler", "coroutine", "on_startup", "on_success", "on_expired", "on_shutdown", "schedules"],
)
def test_a_stop_does_not_wait_for_its_own_thread(how, place):
    queue, tasks, returned = connect("memory:"), Registry(), []
    worker = Worker(queue, tasks, threads=1, grace=3600)

    def stop(*_):
        worker.stop(wait=True)
        returned.append(place)

    steps = {"handler": stop, "coroutine": lambda: asyncio.run(asyncio.to_thread(stop))}
    worker.task("job")(lambda _: steps.get(place, worker.stop)())
    queue.submit("job", ttl=0 if place == "on_expired" else None)
    if place == "schedules":  # several are saved in threads, which call the hook
        for name in "ab":
            queue.schedules.declare(Periodic(name, name, {}, {"every": 120}))
            tasks.periodic(every=3600, name=name)(tasks.task(name)(lambda: None))
        worker.on_cancelled(stop)
    elif place not in steps:
        getattr(worker, place)(stop)

    getattr(worker, how)()
    await_true(lambda: returned)
    worker.stop(wait=True)

    assert queue.workers() == ()


@pytest.fixture
def signal_to_stop(worker):
    """Return a function that runs a signal handler, which stops the worker and asks to wait."""
    before = signal.signal(signal.SIGUSR1, lambda *_: worker.stop(wait=True))
    yield lambda: signal.raise_signal(signal.SIGUSR1)
    signal.signal(signal.SIGUSR1, before)


def test_a_signal_handler_does_not_wait_for_the_run_that_it_interrupts(
    worker, signal_to_stop, monkeypatch
):
    monkeypatch.setattr(Timer, "wait", lambda *_, **__: signal_to_stop())
    worker.run()

    assert worker.queue.workers() == ()


def test_a_signal_handler_does_not_wait_for_the_start_that_it_interrupts(
    worker, signal_to_stop, monkeypatch
):
    children = worker_module.ChildPool
    monkeypatch.setattr(
        worker_module, "ChildPool", lambda *parts: signal_to_stop() or children(*parts)
    )

    worker.start()

    await_true(lambda: not worker._background.is_alive)


def test_a_stop_does_not_wait_for_the_write_that_it_interrupts(tmp_path):
    with connect(path=tmp_path / "queue.db") as queue:
        worker, may_end = Worker(queue, threads=1), threading.Event()
        worker.task("job")(lambda _: None)
        worker.on_shutdown(may_end.wait)
        worker.start()
        returned = []

        def interrupt(frame, event, function):  # as a signal handler would
            if event == "c_return" and function.__name__ == "execute" and not returned:
                worker.stop(wait=True)
                returned.append(True)

        sys.setprofile(interrupt)
        try:
            queue.submit("other")
        finally:
            sys.setprofile(None)
            may_end.set()
        worker.stop(wait=True)

        assert (returned, queue.workers()) == ([True], ())


JOBS = """
import os, pathlib, signal, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from attrs import evolve
from buquet import Worker, connect

worker = Worker(connect(), threads=3)
worker.settings = evolve(worker.settings, on_ending=pathlib.Path("stopping").touch)
worker.on_startup(lambda: __import__("jobs"))

def await_file(name):
    while not os.path.exists(name):
        time.sleep(0.01)

def outlast(name):
    pathlib.Path(name).touch()
    await_file("stopping")
    worker.queue.submit_many([("later", 1)] * 3, batch_size=1)  # wants threads

@worker.task("in_executor")
def in_executor(name):
    ThreadPoolExecutor().submit(outlast, name).result()

@worker.task("impatient")
def impatient(name):
    outlast(name)
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
    await_file("never")

worker.task("plain")(outlast)
worker.task("isolated", isolate=True)(outlast)

def begin(*names):
    for name in names:
        worker.queue.submit(name, name, max_retries=0)
    for name in names:
        await_file(name)
"""


@pytest.fixture
def program(request, tmp_path):
    """Return a function that runs code after importing JOBS, and returns its tasks' statuses."""
    env, options = {"BUQUET_URL": f"sqlite:///{tmp_path}/queue.db"}, {}
    if getattr(request, "param", None) == "seaweed":
        s3 = request.getfixturevalue("seaweed")
        env, options = s3.env | {"BUQUET_URL": s3.url()}, {"endpoint_url": s3.endpoint}

    def run(code, on_import="worker.start()"):
        (tmp_path / "jobs.py").write_text(JOBS + on_import)
        command = [sys.executable, "-Wignore", "-c", f"from jobs import *\n{code}"]
        done = subprocess.run(
            command,
            cwd=tmp_path,
            env=os.environ | env,
            capture_output=True,
            check=False,
            timeout=60,
        )
        assert done.returncode == 0, done.stderr
        assert b"Traceback" not in done.stderr
        with connect(env["BUQUET_URL"], **options) as queue:
            assert not queue.workers()
            return [task.status for task in queue.list() if task.task_type != "later"]

    return run


@pytest.mark.long
@pytest.mark.parametrize("program", ["sqlite", "seaweed"], indirect=True)
def test_running_tasks_finish_when_the_program_ends(program):
    assert program("begin('plain', 'isolated', 'in_executor')") == ["completed"] * 3


@pytest.mark.long
def test_the_program_has_not_ended_while_a_thread_of_its_own_runs(program):
    code = (
        "threading.Thread(target=lambda: (threading.main_thread().join(), begin('plain'))).start()"
    )

    assert program(code) == ["completed"]


@pytest.mark.long
def test_ctrl_c_during_the_grace_period_cuts_off_running_tasks(program):
    code = "signal.signal(signal.SIGINT, signal.default_int_handler); begin('impatient')"

    assert program(code) == ["failed"]  # it has no retries


FORK = """
if not os.fork():
    worker.stop(wait=True)
    worker.start()
    sys.exit(len(worker.queue.workers()))
assert os.waitstatus_to_exitcode(os.wait()[1]) == 2
begin("isolated")
"""


@pytest.mark.long
def test_a_forked_child_starts_and_stops_only_its_own_worker(program):
    assert program(FORK) == ["completed"]


@pytest.mark.long
def test_the_command_runs_a_worker_whose_module_starts_it(tmp_path):
    (tmp_path / "jobs.py").write_text(JOBS + "worker.start()")
    command = [sys.executable, "-m", "buquet", "worker", "jobs:worker", "--burst"]

    subprocess.run([*command, "--url", "sqlite:///q.db"], cwd=tmp_path, check=True, timeout=60)
