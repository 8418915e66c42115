"""An attempt that a shutdown cuts off counts, so no deploy repeats a task beyond its retries."""

import logging
import threading
from collections.abc import Callable
from datetime import timedelta

import pytest

from buquet import Queue, Task, TaskStatus, Worker, WorkerStopping
from buquet.store import MemoryStore


@pytest.fixture
def queue() -> Queue:
    return Queue(MemoryStore())


def deploy(queue: Queue, *, before_stop: Callable[[Task], object] = lambda _: None) -> list[tuple]:
    """Stop a worker whose task outlasts the grace period. Return the calls of its hooks."""
    worker = Worker(queue, check=False, grace=timedelta(0))
    is_over = threading.Event()
    calls = []
    worker.on_error(lambda task, error: calls.append(("error", task.attempt, type(error))))
    worker.on_retry(lambda task: calls.append(("retry", task.attempt)))
    worker.on_failed(lambda task: calls.append(("failed", task.attempt)))

    @worker.task("long")
    def outlast(_input, context) -> None:
        before_stop(context.task)
        worker.stop()
        is_over.wait(60)

    worker.run()
    is_over.set()
    return calls


def test_each_deploy_uses_an_attempt_until_the_task_fails(queue, caplog):
    task = queue.submit("long", max_retries=1)

    with caplog.at_level(logging.WARNING):
        first = deploy(queue)
        retrying = queue.get(task.id)
        second = deploy(queue)

    assert (retrying.status, retrying.available_at) == (TaskStatus.PENDING, retrying.updated_at)
    assert first == [("error", 1, WorkerStopping), ("retry", 1)]
    assert second == [("error", 2, WorkerStopping), ("failed", 2)]
    failed = queue.get(task.id)
    assert (failed.status, failed.attempt, failed.lost_count) == (TaskStatus.FAILED, 2, 0)
    assert "grace period was too short" in failed.last_error
    lines = [(it.levelname, it.getMessage()) for it in caplog.records if task.id in it.getMessage()]
    assert [(level, line.partition("(long) ")[2]) for level, line in lines] == [
        (
            "WARNING",
            f"failed on attempt 1 of 2, and will be retried immediately: {failed.last_error}",
        ),
        ("ERROR", f"failed permanently on attempt 2 of 2: {failed.last_error}"),
    ]


def test_a_task_without_retries_fails_and_can_be_replayed(queue):
    task = queue.submit("long", max_retries=0)

    deploy(queue)

    assert queue.get(task.id).status is TaskStatus.FAILED
    assert queue.replay(task.id).status is TaskStatus.PENDING


def test_a_task_that_was_asked_to_stop_is_cancelled_even_on_its_last_attempt(queue):
    task = queue.submit("long", max_retries=0)

    deploy(queue, before_stop=lambda task: queue.cancel(task.id))

    assert queue.get(task.id).status is TaskStatus.CANCELLED


def test_a_task_whose_handler_has_not_started_keeps_its_attempt(queue, monkeypatch):
    task = queue.submit("long", max_retries=0)
    worker = Worker(queue, check=False, grace=timedelta(0))
    worker.task("long")(lambda input: None)
    is_over = threading.Event()

    def load_input_slowly(_payloads, claimed: Task) -> Task:
        worker.stop()
        is_over.wait(60)
        return claimed

    with monkeypatch.context() as patch:
        patch.setattr(type(queue.ledger.payloads), "fill", load_input_slowly)
        worker.run()
    is_over.set()

    found = queue.get(task.id)
    assert (found.status, found.attempt) == (TaskStatus.PENDING, 0)


def test_ctrl_c_in_a_drain_uses_the_attempt(queue):
    task = queue.submit("long", max_retries=0)
    worker = Worker(queue, check=False)

    @worker.task("long")
    def interrupted(_input) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        worker.drain()

    failed = queue.get(task.id)
    assert failed.status is TaskStatus.FAILED
    assert "Ctrl-C" in failed.last_error
