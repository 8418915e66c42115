"""A running worker follows changes of its queues and threads, as Celery's commands make them."""

import threading
from contextlib import contextmanager

import pytest
from attrs import evolve

from buquet import Queue, Worker
from buquet.store import MemoryStore
from buquet.worker.worker import adjust
from tests.support.processes import await_true


class Adjustable:
    """A worker whose tasks wait for a gate, and the means to change it."""

    def __init__(self):
        self.queue = Queue(MemoryStore())
        self.worker = Worker(self.queue, threads=1, queue_names=["mail", "reports"])
        self.wanted = {}
        self.worker.settings = evolve(self.worker.settings, adjustments=lambda: self.wanted)
        self.gate = threading.Event()
        self.started = []
        self.worker.task("mail", queue_name="mail", concurrency=1)(self._hold)
        self.worker.task("report", queue_name="reports")(self._hold)

    def _hold(self, name):
        self.started.append(name)
        self.gate.wait()

    @contextmanager
    def running(self):
        self.worker.start()
        try:
            yield
        finally:
            self.gate.set()
            self.worker.stop(wait=True)

    def change(self, **settings):
        self.wanted = self.wanted | settings
        adjust(self.worker)

    def await_record(self, name, value):
        await_true(lambda: [getattr(each, name) for each in self.queue.workers()] == [value])

    def await_completion(self, task):
        await_true(lambda: self.queue.get(task.id).status == "completed")


@pytest.fixture
def adjustable():
    return Adjustable()


def test_worker_gains_threads_and_its_idle_threads_end(adjustable):
    def count_idle_threads():
        return adjustable.worker._run.dispatcher._waiting_threads

    with adjustable.running():
        adjustable.change(threads=3)
        tasks = [adjustable.queue.submit("report", number) for number in range(3)]
        await_true(lambda: len(adjustable.started) == 3)
        adjustable.gate.set()
        await_true(lambda: count_idle_threads() == 3)

        adjustable.change(threads=1)

        adjustable.await_record("threads", 1)
        await_true(lambda: count_idle_threads() == 1)
        for task in [*tasks, adjustable.queue.submit("report", 3)]:
            adjustable.await_completion(task)


def test_change_before_the_start_applies_to_the_first_claim(adjustable):
    mail = adjustable.queue.submit("mail", "unwanted")
    report = adjustable.queue.submit("report", "wanted")
    adjustable.gate.set()

    adjustable.change(queue_names=["reports"])

    with adjustable.running():
        adjustable.await_completion(report)
    assert adjustable.queue.get(mail.id).status == "pending"


def test_task_that_outlasts_its_queue_frees_its_place_under_a_limit(adjustable):
    with adjustable.running():
        first = adjustable.queue.submit("mail", "first")
        await_true(lambda: adjustable.started)
        adjustable.change(queue_names=[])
        adjustable.await_record("task_types", ())
        adjustable.gate.set()
        adjustable.await_completion(first)

        adjustable.change(queue_names=["mail"])

        adjustable.await_completion(adjustable.queue.submit("mail", "second"))
