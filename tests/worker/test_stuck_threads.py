"""The log and the task show where a handler or a hook was when its time was up."""

import math
import threading

import pytest

from buquet import Queue, RetryPolicy, Worker
from buquet.client.query.failures import class_and_place
from buquet.store import MemoryStore
from buquet.testing import FakeClock
from buquet.worker.execute import watchdog
from buquet.worker.execute.tracebacks import MAX_TRACEBACK_CHARS
from tests.support.helpers import wait_until


class MailServer:
    """It answers only when the test is over."""

    def __init__(self):
        self.is_called = False
        self.silence = threading.Lock()

    def hang(self):
        self.is_called = True
        self.silence.acquire()  # like a socket, it hears of no timeout

    def spin(self):
        self.is_called = True
        while self.silence.locked():
            pass


@pytest.fixture
def server():
    server = MailServer()
    with server.silence:
        yield server


def worker_of(handler):
    queue = Queue(MemoryStore(FakeClock(sleeping_advances=False)))
    worker = Worker(queue, threads=1, lease=86400, sweep_interval=None, check=False)
    worker.task("job", timeout_seconds=10)(handler)
    return worker


def run_until(is_done, worker, server):
    """Run a worker, and let time pass once the server is called."""
    thread = threading.Thread(target=worker.run, daemon=True)
    thread.start()
    wait_until(lambda: server.is_called)
    wait_until(lambda: is_done() or worker.queue.store.clock.advance(3))
    worker.stop(at_once=True)
    wait_until(lambda: not thread.is_alive() or worker.queue.store.clock.advance(1))


def time_out(handler, server, **options):
    """Return a task whose first attempt has timed out, and the errors that `on_error` got."""
    worker = worker_of(handler)
    queue = worker.queue
    errors = []
    worker.on_error(lambda _, error: errors.append(error))
    task = queue.submit("job", "hunter2", retry_policy=RetryPolicy(initial_seconds=3600), **options)
    run_until(lambda: errors, worker, server)
    return queue.get(task.id), errors


@pytest.mark.parametrize(("max_retries", "status"), [(0, "failed"), (1, "pending")])
def test_an_abandoned_thread_shows_where_it_is_stuck(server, caplog, max_retries, status):
    def handler(password):
        server.hang()

    task, [error] = time_out(handler, server, max_retries=max_retries, forget_input="ended")

    lines = task.last_traceback.splitlines()
    assert task.status == status
    assert lines[0].endswith("in handler")
    assert "self.silence.acquire()" in task.last_traceback
    assert lines[-1] == "TimeoutError"  # Django's results take the class from this line
    assert class_and_place(task)[1].startswith("test_stuck_threads.py:")
    assert type(error) is TimeoutError
    [warning] = [each for each in caplog.records if "was abandoned" in each.message]
    assert "self.silence.acquire()" in warning.exc_text
    assert "hunter2" not in task.last_traceback + caplog.text


def test_a_handler_that_is_interrupted_shows_where_it_was(server, caplog, monkeypatch):
    monkeypatch.setattr(watchdog, "GRACE_BEFORE_ABANDON_SECONDS", math.inf)

    task, _ = time_out(lambda _: server.spin(), server)

    assert "in spin\n" in task.last_traceback
    assert task.last_traceback.endswith("\nTimeoutError")
    assert "in spin\n" in caplog.text


def test_a_deep_stack_is_shortened(server):
    def descend(depth):
        return turn(depth - 1) if depth else server.hang()

    def turn(depth):
        return descend(depth)

    task, _ = time_out(lambda _: descend(100), server)

    assert len(task.last_traceback) <= MAX_TRACEBACK_CHARS
    assert "self.silence.acquire()" in task.last_traceback


def test_a_handler_that_is_stuck_in_a_call_of_buquet_shows_that_call(server):
    class HungStore(MemoryStore):
        def get(self, *_, **__):
            server.hang()

    def handler(_):
        Queue(HungStore()).paused()

    task, _ = time_out(handler, server)

    assert "Queue(HungStore()).paused()" in task.last_traceback
    assert "self.silence.acquire()" in task.last_traceback


def test_a_stuck_hook_shows_where_it_is(server, caplog):
    def send_mail(_):
        server.hang()

    worker = worker_of(lambda _: None)
    behind = []
    worker.on_success(send_mail)
    worker.on_success(behind.append)
    worker.queue.submit("job")

    run_until(lambda: behind, worker, server)

    [warning] = [each for each in caplog.records if "was abandoned" in each.message]
    assert "in send_mail\n" in warning.exc_text
    assert "self.silence.acquire()" in warning.exc_text
