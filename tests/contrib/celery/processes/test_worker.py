"""A Celery app's worker: its threads, queues, signals and time limits, its shutdown and kills."""

import json
import signal

import pytest

from tests.contrib.celery.processes.projects import Project
from tests.support.processes import await_true, is_gone

pytestmark = pytest.mark.long


@pytest.fixture
def project(tmp_path):
    with Project(tmp_path, "plain") as project:
        yield project


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    """A project with a running worker, for tests that leave the worker as it is."""
    with Project(tmp_path_factory.mktemp("served"), "plain") as project:
        project.start_worker()
        yield project


def signals_in(project, pid):
    return [event["name"] for event in project.events("signal", pid=pid)]


def kill_during_run(project, celery_id, *, number=1):
    worker = project.start_worker()
    project.await_event("started", id=celery_id, number=number)
    worker.popen.kill()
    assert worker.wait() == -signal.SIGKILL


def test_soft_time_limit_interrupts_a_task_in_a_thread(served):
    call = served.send("poll_until_soft_limit.s()")

    assert served.await_result(call) == ("SUCCESS", "cleaned up")


def test_soft_time_limit_interrupts_the_sleep_of_an_isolated_task(served):
    call = served.send("sleep_until_soft_limit.s()")

    assert served.await_result(call) == ("SUCCESS", "cleaned up")


def test_uncaught_soft_time_limit_of_a_call_fails_it(served):
    call = served.send("hold.s('never opened').set(soft_time_limit=2)")

    assert served.await_result(call) == ("FAILURE", "SoftTimeLimitExceeded")


def test_revoke_with_terminate_stops_an_isolated_task(project):
    project.start_worker("--lease=6s")  # it learns of the revocation with its next heartbeat
    call = project.send("sleep_in_child.s()")
    child = project.await_event("started", id=call)["pid"]

    project.evaluate(f"app.AsyncResult({call!r}).revoke(terminate=True)")

    assert project.await_result(call) == ("REVOKED", "TaskRevokedError")
    await_true(lambda: is_gone(child))
    project.await_event("revoked", id=call)
    assert project.await_result(project.send("isolated_whereabouts.s()")).state == "SUCCESS"
    assert len(project.events("started", id=call)) == 1


def test_queue_name_serves_a_queue_that_no_route_declares(project):
    elsewhere = project.send("whereabouts.s()")
    threaded = project.send("whereabouts.s().set(queue='adhoc')")
    isolated = project.send("isolated_whereabouts.s().set(queue='adhoc')")

    worker = project.start_worker("--queue-name=adhoc", "--burst")

    assert worker.wait() == 0
    assert project.result(threaded) == ("SUCCESS", {"pid": worker.popen.pid, "queue": "adhoc"})
    state, in_child = project.result(isolated)
    assert (state, in_child["queue"]) == ("SUCCESS", "adhoc")
    assert in_child["pid"] != worker.popen.pid
    assert project.result(elsewhere).state == "PENDING"


def test_worker_has_one_thread_by_default(served):
    assert served.await_result(served.send("add.s(1, 2)")) == ("SUCCESS", 3)

    await_true(served.queue.workers)
    assert [worker.threads for worker in served.queue.workers()] == [1]


@pytest.mark.parametrize(
    ("options", "settings"),
    [
        pytest.param(["--threads=3"], {}, id="option"),
        pytest.param([], {"worker_pool": "threads", "worker_concurrency": 3}, id="worker_pool"),
    ],
)
def test_worker_runs_tasks_in_several_threads_on_request(project, options, settings):
    project.start_worker(*options, SETTINGS=json.dumps(settings))

    for _ in range(3):
        project.send("hold.s('never opened')")

    project.await_event("started", number=3)
    assert len({event["thread"] for event in project.events("started")}) == 3
    await_true(project.queue.workers)
    assert [worker.threads for worker in project.queue.workers()] == [3]


def test_worker_signals_are_sent_in_the_worker_and_in_an_isolated_child(project):
    worker = project.start_worker()

    child = project.await_result(project.send("isolated_whereabouts.s()")).value["pid"]
    worker.stop()

    setup = ["celeryd_init", "worker_init", "celeryd_after_setup", "worker_process_init"]
    assert signals_in(project, worker.popen.pid) == [
        *setup,
        "worker_ready",
        "worker_process_shutdown",
        "worker_shutdown",
    ]
    assert signals_in(project, child) == [*setup, "worker_process_shutdown"]


def test_sigterm_requeues_a_long_task_after_the_grace_period(project):
    worker = project.start_worker("--grace=1s")
    call = project.send("hold.s('finish').on_error(record_error.s())")
    project.await_event("started", id=call)

    worker.stop()

    [task] = project.tasks_of(call)
    assert (task.status, task.retry_count) == ("pending", 0)
    assert project.result(call).state == "PENDING"
    project.open_gate("finish")
    project.start_worker()
    assert project.await_result(call) == ("SUCCESS", {"retries": 0})
    assert not project.events("errback")


def test_task_of_killed_workers_runs_again_three_times_and_then_fails(project):
    call = project.send("hold.s('never opened').on_error(record_error.s())")

    for number in (1, 2, 3, 4):
        kill_during_run(project, call, number=number)
    worker = project.start_worker()

    assert project.await_result(call) == ("FAILURE", "WorkerLostError")
    project.await_event("errback", id=call)
    worker.stop()
    assert [event["error"] for event in project.events("errback")] == ["WorkerLostError"]
    assert len(project.events("started", id=call)) == 4


@pytest.mark.parametrize(
    "sending",
    [
        pytest.param("hold_once.apply_async(['finish'], link_error=record_error.s())", id="task"),
        pytest.param(
            "Celery(set_as_current=False).send_task("
            "'hold_once', ['finish'], link_error=record_error.s())",
            id="from an app without the task",
        ),
    ],
)
def test_task_with_max_retries_zero_never_runs_twice(project, sending):
    call = project.evaluate(f"{sending}.id")

    kill_during_run(project, call)
    project.open_gate("finish")
    project.start_worker()

    assert project.await_result(call) == ("FAILURE", "WorkerLostError")
    assert project.await_event("errback", id=call)["error"] == "WorkerLostError"
    assert len(project.events("started", id=call)) == 1
