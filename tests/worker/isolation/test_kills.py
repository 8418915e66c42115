"""A handler that hangs or crashes costs only its own attempt, and leaves nothing behind."""

import logging
import os
import signal
from datetime import timedelta

import psutil
import pytest
from attrs import evolve

from buquet import Queue, RetryPolicy, Worker
from buquet.worker.execute.isolation import children
from tests.support.helpers import at_work, wait_until
from tests.support.processes import as_process_1, end, worker_process
from tests.worker.isolation import app

pytestmark = pytest.mark.long

TARGET = "tests.worker.isolation.app:worker"

KILLS = int(os.environ.get("KILLS", "20"))
"""Each costs the start of an interpreter. Try KILLS=200 after a change to how children end."""

needs_waitid = pytest.mark.skipif(not hasattr(os, "waitid"), reason="This Python has no os.waitid.")


@pytest.fixture
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(children, "GRACE_BEFORE_KILL_SECONDS", 0)
    monkeypatch.setattr(children, "GRACE_BEFORE_CANCEL_SECONDS", 0)


@pytest.mark.usefixtures("_impatient")
@pytest.mark.parametrize(
    ("how", "error"),
    [
        ("hold the GIL", "timeout"),
        pytest.param("block in C", "timeout", marks=pytest.mark.long),
        ("segfault", "killed by SIGSEGV"),
        pytest.param("get killed", "lack of memory", marks=pytest.mark.long),
        pytest.param("fork and exit", "exited with code 3", marks=pytest.mark.long),
        pytest.param("exec", "closed its connection", marks=pytest.mark.long),
        pytest.param("raise", "no luck", marks=pytest.mark.long),
        pytest.param("return", None, marks=pytest.mark.long),
    ],
)
def test_hung_or_crashed_handler_costs_only_its_attempt(
    queue: Queue, worker: Worker, how: str, error: str | None
) -> None:
    task = app.misbehave.using(timeout_seconds=1 if error == "timeout" else 60).submit(how)
    with at_work(worker):
        task = queue.wait(task.id, timeout=30)
        assert error in task.last_error if error else task.status == "completed"
        assert len(app.notes("pids")) == 2
        wait_until(lambda: not app.running(app.notes("pids")))
        following = queue.wait(app.pid.submit().id, timeout=30)
    assert (following.status, following.attempt) == ("completed", 1)


def test_a_retry_does_not_overlap_the_attempt_that_timed_out(queue: Queue, worker: Worker) -> None:
    task = app.convert.using(retry_policy=RetryPolicy(initial_seconds=0.01)).submit()
    with at_work(worker):
        assert queue.wait(task.id, timeout=30).result() == []
    assert app.notes("cleaned") == [1]


def test_a_timeout_shows_where_the_child_was(queue: Queue, worker: Worker, caplog) -> None:
    task = app.convert.using(max_retries=0).submit()

    worker.run(burst=True)

    trace = queue.get(task.id).last_traceback
    assert "program.wait()" in trace
    assert trace.endswith("\nTimeoutError")  # as in a thread
    assert "program.wait()" in caplog.text


@pytest.mark.usefixtures("_impatient")
def test_a_cancel_kills_a_stuck_handler_and_spares_its_neighbour(queue: Queue) -> None:
    stuck, neighbour = app.misbehave.submit("hold the GIL"), app.wait.submit()
    with at_work(Worker(queue, app.tasks, lease=timedelta(seconds=3))):
        wait_until(lambda: len(app.notes("pids")) == 3)
        queue.cancel(stuck.id)
        assert queue.wait(stuck.id, timeout=30).status == "cancelled"
        wait_until(lambda: len(app.running(app.notes("pids"))) == 1)
        app.note("go", 1)
        assert queue.wait(neighbour.id, timeout=30).attempt == 1


def test_a_cancel_is_raised_in_a_handler_that_does_not_look_for_it(queue, worker, monkeypatch):
    monkeypatch.setattr(children, "GRACE_BEFORE_CANCEL_SECONDS", 0.5)
    task = app.query.submit()
    with at_work(worker):
        wait_until(lambda: app.notes("pids"))
        queue.cancel(task.id)
        assert queue.wait(task.id, timeout=30).status == "cancelled"
        assert (app.notes("cleaned"), app.running(app.notes("pids"))) == ([1], [])


def test_a_lost_child_is_replaced_at_once_and_its_start_holds_up_no_expiry_or_cancel(queue, worker):
    worker.on_startup(app.start_slowly)
    app.misbehave.submit("segfault")
    with at_work(worker):
        wait_until(lambda: len(app.notes("children")) == 2)
        late = queue.wait(app.pid.using(ttl=3).submit().id, timeout=30)
        unwanted = app.pid.submit().id
        wait_until(lambda: queue.get(unwanted).status == "running")
        queue.cancel(unwanted)
        assert queue.wait(unwanted, timeout=30).attempt == 0
        app.note("go", 1)
        assert queue.wait(app.pid.submit().id, timeout=30).result() == app.notes("children")[1]
    assert (late.expiry_reason, late.attempt, late.started_at) == ("slow start", 0, None)


def test_a_stop_does_not_wait_for_a_child_that_is_still_starting(queue, worker, monkeypatch):
    monkeypatch.setattr(children, "CHILD_SHUTDOWN_HOOKS_SECONDS", 170)
    worker.on_startup(app.start_slowly)
    app.misbehave.submit("segfault")
    with at_work(worker):
        wait_until(lambda: len(app.notes("children")) == 2)
    assert not app.running(app.notes("children"))


def test_a_child_over_max_memory_has_the_full_time_for_its_shutdown_hooks(
    queue, worker, monkeypatch
):
    monkeypatch.setattr(children, "REPLACED_CHILD_EXIT_SECONDS", 0)
    monkeypatch.setattr(children, "CHILD_SHUTDOWN_HOOKS_SECONDS", 170)
    worker.settings = evolve(worker.settings, max_memory=200_000_000)
    worker.on_shutdown(app.note_shutdown)

    with at_work(worker):
        pid = queue.wait(app.leak.submit(200_000_000).id, timeout=30).result()

        assert pid in app.notes("shutdowns")


@needs_waitid
def test_a_child_that_dies_while_idle_costs_no_attempt(queue: Queue, worker: Worker) -> None:
    with at_work(worker):
        pid = queue.wait(app.pid.submit().id, timeout=30).result()
        os.kill(pid, signal.SIGKILL)
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        assert queue.wait(app.pid.submit().id, timeout=30).attempt == 1


@needs_waitid
def test_a_result_is_read_even_if_its_child_has_died(
    queue: Queue, worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    def wait_for_its_death(record: logging.LogRecord) -> bool:
        os.waitid(os.P_PID, record.process, os.WEXITED | os.WNOWAIT)
        return False

    slow = logging.Handler()
    slow.addFilter(wait_for_its_death)
    monkeypatch.setattr(app.logger, "handlers", [slow])
    task = app.last_words.submit()
    worker.run(burst=True)
    assert queue.get(task.id).result() == "done"


def test_a_stop_kills_the_child_and_uses_up_its_attempt(queue: Queue, worker: Worker) -> None:
    task = app.misbehave.submit("hold the GIL")
    with at_work(worker):
        wait_until(lambda: app.notes("pids"))
    assert not psutil.pid_exists(app.notes("pids")[0])
    task = queue.get(task.id)
    assert (task.status, task.attempt) == ("failed", 1)
    assert "grace period was too short" in task.last_error


@pytest.mark.parametrize(
    "how", ["sleep", pytest.param("spin in a coroutine", marks=pytest.mark.long)]
)
def test_a_handler_cleans_up_after_the_grace_period(queue, worker, monkeypatch, how):
    monkeypatch.setattr(children, "CLEANUP_AT_STOP_SECONDS", 170)  # the stop ends with the handler
    task = app.download.submit(how)
    with at_work(worker):
        wait_until(lambda: app.notes("pids"))
    task = queue.get(task.id)
    assert (task.status, task.attempt, task.last_progress.text) == ("pending", 1, "cleaned up")
    assert not app.running(app.notes("pids"))


def test_all_processes_end_with_a_killed_worker(queue: Queue) -> None:
    app.misbehave.submit("hold the GIL")
    with worker_process(dict(os.environ), TARGET) as process:
        wait_until(lambda: app.notes("pids"))
        queue.wait(app.pid.submit().id, timeout=30)  # an idle child, too
        children = [each.pid for each in psutil.Process(process.pid).children()]
        process.kill()
        wait_until(lambda: not app.running(children + app.notes("pids")))


def test_signals_to_all_processes_leave_the_grace_period(queue: Queue) -> None:
    task = app.wait.submit()
    with worker_process(dict(os.environ), TARGET) as process:
        wait_until(lambda: app.notes("pids"))
        for each in psutil.Process(process.pid).children():
            for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
                each.send_signal(number)
        process.terminate()
        next(line for line in process.stderr if "Stopping" in line)
        app.note("go", 1)
        end(process)
    assert (process.returncode, queue.get(task.id).result()) == (0, "done")


@pytest.mark.usefixtures("_impatient")
def test_many_kills_leave_no_zombie_and_no_descriptor(queue: Queue) -> None:
    me = psutil.Process()
    queue.close()
    children, descriptors = me.children(), me.num_fds()
    calls = [{"how": how} for how in ("hold the GIL", "get killed")] * (KILLS // 2)
    app.misbehave.using(timeout_seconds=0.1).submit_many(calls)
    report = Worker(queue, app.tasks, threads=2).run(burst=True)
    queue.close()
    assert report.done["failed"] == len(calls)
    assert set(me.children()) <= set(children)
    assert me.num_fds() <= descriptors
    wait_until(lambda: not app.running(app.notes("pids")))


def test_process_1_reaps_the_programs_that_it_kills(queue: Queue) -> None:
    unshare = as_process_1()
    task = app.misbehave.submit("fork and exit")
    with worker_process(dict(os.environ), TARGET, prefix=unshare) as process:
        assert queue.wait(task.id, timeout=30).status == "failed"
        (process_1,) = psutil.Process(process.pid).children()
        wait_until(lambda: len(process_1.children()) == 2)  # the next child, and its guard
        assert all("isolat" in " ".join(each.cmdline()) for each in process_1.children())
