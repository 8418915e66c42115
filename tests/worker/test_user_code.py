"""What attempts and hooks leave behind on the thread that they share."""

import contextlib
import threading
from contextvars import ContextVar

from buquet import Queue, RetryableError, Worker, connect
from buquet.store import MemoryStore
from buquet.testing import FaultyStore


def test_context_variables_do_not_leak_between_tasks_and_hooks():
    worker, user, seen = Worker(connect("memory:"), threads=1), ContextVar("user"), []

    def look_and_set(_):
        seen.append(user.get(None))
        user.set("Ann")

    worker.task("look")(look_and_set)
    worker.on_start(look_and_set)
    worker.on_success(look_and_set)
    worker.queue.submit_many([("look", None)] * 3)
    worker.run(burst=True)

    assert seen == [None] * 9


def test_printed_output_is_flushed_after_tasks_and_hooks(tmp_path):
    worker, log, seen = Worker(connect("memory:"), threads=1), tmp_path / "log", []
    worker.on_startup(lambda: print("started", end=" "))  # noqa: T201
    worker.on_startup(lambda: seen.append(log.read_text()))
    worker.task("greet")(lambda _: print("hello", end=""))  # noqa: T201
    worker.on_success(lambda _: seen.append(log.read_text()))
    worker.queue.submit("greet")

    with log.open("w") as file, contextlib.redirect_stdout(file):
        worker.run(burst=True)

    assert seen == ["started ", "started hello"]


def test_a_burst_makes_no_request_after_its_shutdown_hooks():
    store = FaultyStore(MemoryStore())
    worker = Worker(Queue(store))
    worker.task("job")(lambda _: None)
    worker.on_shutdown(store.calls.clear)

    worker.run(burst=True)

    assert store.calls == []


def test_on_error_shares_the_handlers_thread_even_if_the_task_then_expires():
    worker, threads = Worker(Queue(MemoryStore()), threads=1), []

    @worker.task("job")
    def job(_):
        threads.append(threading.current_thread())
        raise RetryableError("busy", delay=600)

    worker.on_error(lambda *_: threads.append(threading.current_thread()))
    worker.on_expired(lambda _: (threads.append(threading.current_thread()), worker.stop()))
    worker.queue.submit("job", ttl=60)

    worker.run()

    of_handler, of_on_error, of_on_expired = threads
    assert of_handler is of_on_error is not of_on_expired
