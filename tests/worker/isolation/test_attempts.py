"""An isolated handler can do what one in a thread can."""

import logging
import os
import time
from decimal import Decimal
from uuid import UUID

import pytest

from buquet import Queue, RetryPolicy, Worker, connect
from buquet.worker.execute.isolation.channel import MAX_SOCKET_WAIT_SECONDS
from tests.support.helpers import at_work, wait_until
from tests.worker.isolation import app


def test_one_child_runs_task_after_task_and_logs_to_the_workers_handlers(
    queue: Queue, worker: Worker, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "shop")
    large = "é" * 2_000_000
    tasks = [app.pid.submit(), app.echo.submit(large), app.pid.submit()]
    worker.run(burst=True)
    first, echoed, second = (queue.get(each.id).result() for each in tasks)
    assert first == second != os.getpid()
    assert echoed == large
    assert not app.running([first])
    logged = [each for each in caplog.records if each.name == "shop"]
    assert [(each.getMessage(), each.order, each.process) for each in logged] == [
        ("Hello from a child", 7, first)
    ] * 2


@pytest.mark.long
def test_arguments_are_converted_and_dependencies_are_read_in_the_child(
    queue: Queue, worker: Worker
) -> None:
    typed = app.typed.submit(UUID(int=3), Decimal("1.10"))
    total = app.total.using(depends_on=[app.echo.submit(2), app.echo.submit(3)]).submit()
    with connect() as newer_producer:
        newer = newer_producer.submit("pid", {"added": 1})
    worker.run(burst=True)
    assert queue.get(typed.id).output == "3.30"
    assert queue.get(total.id).result() == 5
    assert queue.history(newer.id)[-1].event == "deferred"


@pytest.mark.long
def test_errors_end_as_in_a_thread(
    queue: Queue, worker: Worker, caplog: pytest.LogCaptureFixture
) -> None:
    ways = ["listed", "unlisted", "given up", "unpicklable", "local", "permanent", "later"]
    calls = [{"how": how} for how in [*ways, "output", "exit"]]
    fail = app.fail.using(retry_policy=RetryPolicy(initial_seconds=600))
    threaded = fail.submit_many(calls)
    worker.drain()
    caplog.clear()
    errors = {}
    worker.on_error(lambda task, error: errors.update({task.input["how"]: error}))
    isolated = fail.submit_many(calls)
    worker.run(burst=True)

    for one, other in zip(threaded, isolated, strict=True):
        for name in ("status", "attempt", "reschedule_count", "last_error", "last_traceback"):
            assert getattr(queue.get(other.id), name) == getattr(queue.get(one.id), name)
    assert errors["listed"].filename == "a.png"
    assert (type(errors["unpicklable"]), errors["unpicklable"].code) == (app.Declined, 402)
    assert (type(errors["local"]).__name__, isinstance(errors["local"], OSError)) == ("Local", True)
    assert "in fail\n" in caplog.text
    assert "ValueError: the cause" in caplog.text


@pytest.mark.long
def test_child_runs_middleware_and_can_submit_tasks(queue: Queue, worker: Worker) -> None:
    worker.middleware(app.set_tenant)
    task = app.chain.using(headers={"tenant": "north"}).submit()
    with at_work(worker):
        followers = queue.wait(task.id, timeout=30).result()
        assert [queue.wait(each, timeout=30).result() for each in followers] == ["north", 1]


@pytest.mark.long
def test_a_handler_reports_progress_and_learns_of_a_cancel_and_of_a_lost_lease(
    queue: Queue, worker: Worker
) -> None:
    task, told = app.wait.submit(), []
    worker.on_cancelled(told.append)
    with at_work(worker):
        wait_until(lambda: queue.progress(task.id))
        assert queue.progress(task.id).text == "half"
        queue.cancel(task.id)
        assert queue.wait(task.id, timeout=30).status == "cancelled"

        time.sleep(2 * MAX_SOCKET_WAIT_SECONDS)  # the child looks for progress while it has no task
        app.wait.submit()
        wait_until(lambda: len(app.notes("pids")) == 2)
        assert len(set(app.notes("pids"))) == 1, "the cancel has cost the child"
        worker._run.claims.lose_lease()
        wait_until(lambda: app.notes("lease_lost") == [1])
    assert [each.id for each in told] == [task.id]


@pytest.mark.long
def test_what_a_startup_hook_starts_lasts_as_long_as_the_child(
    queue: Queue, worker: Worker
) -> None:
    worker.on_startup(app.start_helper)
    worker.on_shutdown(app.note_shutdown)
    with at_work(worker):
        child = queue.wait(app.pid.submit().id, timeout=30).result()
        assert len(app.running(app.notes("helpers"))) == 1
    wait_until(lambda: not app.running(app.notes("helpers")))
    assert set(app.notes("shutdowns")) == {child, os.getpid()}


def test_immediate_mode_does_not_isolate() -> None:
    queue = connect("memory:", immediate=True)
    Worker(queue).task("pid", isolate=True)(lambda _: os.getpid())
    assert queue.submit("pid").result() == os.getpid()


@pytest.mark.long
def test_a_child_calls_the_hook_of_a_task_that_it_cancels(queue: Queue, worker: Worker) -> None:
    unwanted = app.pid.using(delay=3600, headers={"note": "yes"}).submit()
    task = app.cancel.submit(unwanted.id)

    worker.run(burst=True)

    assert app.notes("cancelled_in") == [queue.get(task.id).result()]
