"""Handlers and hooks see the same context variables on every build of Python.

On free-threaded Python, a new thread inherits its starter's variables, and `catch_warnings` is one
of them.
"""

import re
import threading
import warnings
from contextvars import ContextVar, copy_context
from pathlib import Path

import pytest

import buquet
from buquet import Worker, connect
from tests.support.helpers import wait_until

visitor = ContextVar("visitor", default=None)


@pytest.fixture
def queue():
    with connect("memory:") as queue:
        yield queue


def run_in_background(worker, is_done):
    worker.start()
    try:
        wait_until(is_done)
    finally:
        worker.stop()


RUNS = {
    "start": run_in_background,
    "run": lambda worker, _: worker.run(burst=True),
    "drain": lambda worker, _: worker.drain(),
}


@pytest.mark.parametrize("run", RUNS)
def test_handlers_and_hooks_do_not_see_the_variables_of_the_workers_starter(queue, run):
    seen = {}
    worker = Worker(queue)
    worker.task("job")(lambda _: seen.update(handler=visitor.get()))
    worker.on_success(lambda _: seen.update(success=visitor.get()))
    queue.submit("job")
    context = copy_context()
    context.run(visitor.set, "the first visitor")

    context.run(RUNS[run], worker, lambda: len(seen) == 2)

    assert seen == {"handler": None, "success": None}


@pytest.mark.parametrize("run", ["run", "drain"])
def test_caller_catches_the_warnings_of_tasks(queue, run):
    worker = Worker(queue)
    worker.task("job")(lambda _: warnings.warn("From a task.", UserWarning, stacklevel=1))
    queue.submit("job")

    with pytest.warns(UserWarning, match="From a task"):
        RUNS[run](worker, None)


def test_background_worker_does_not_keep_its_starters_warning_filters(queue):
    has_left_block = threading.Event()
    worker = Worker(queue)

    @worker.task("job", max_retries=0)
    def job(_):
        has_left_block.wait(30)
        warnings.warn("From a task.", ResourceWarning, stacklevel=1)

    with warnings.catch_warnings(action="ignore"):
        with warnings.catch_warnings(action="error"):
            worker.start()
        try:
            task = queue.submit("job")
            has_left_block.set()
            assert queue.wait(task.id, timeout=30).status == "completed"
        finally:
            worker.stop()


def test_one_helper_creates_all_threads():
    package = Path(buquet.__file__).parent

    creators = [
        path.relative_to(package).as_posix()
        for path in package.rglob("*.py")
        if re.search(r"\bThread\(", path.read_text("utf-8"))
    ]

    assert creators == ["concurrency/threads.py"]
