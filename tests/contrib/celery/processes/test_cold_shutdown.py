"""A cold or soft shutdown fails only the calls that it interrupts."""

import json
import signal
from collections import Counter

import pytest

from tests.contrib.celery.processes.projects import Project
from tests.support.marks import heavy

pytestmark = pytest.mark.long

SOFT = json.dumps({"worker_soft_shutdown_timeout": 3600})


@pytest.fixture
def project(tmp_path):
    with Project(tmp_path, "plain") as project:
        yield project


def statuses(project):
    return Counter(str(task.status) for task in project.queue.list() if task.name == "hold")


@pytest.mark.parametrize(
    ("step", "pool"),
    [
        ("claim", "prefork"),
        ("child", "prefork"),
        heavy("loop", "prefork"),
        heavy("claim", "threads"),
    ],
)
def test_cold_shutdown_hands_back_a_call_that_has_not_started(project, step, pool):
    call = project.send("hold.s('never opened').on_error(record_error.s())")
    worker = project.start_celery("worker", "-c1", "-P", pool, "--include=slow_pool", HOLD_UP=step)
    project.await_event("held up")

    worker.popen.send_signal(signal.SIGQUIT)
    worker.wait()

    assert statuses(project) == {"pending": 1}
    assert project.result(call).state == "PENDING"
    assert not project.events("started")
    assert not project.events("errback")


def test_cold_shutdown_ends_a_call_whose_start_the_worker_has_not_read(project):
    call = project.send("hold.s('never opened')")
    worker = project.start_celery("worker", "-c1", "--include=slow_pool", HOLD_UP="acknowledgement")
    project.await_event("held up")
    project.await_event("started")

    worker.popen.send_signal(signal.SIGQUIT)
    worker.wait()

    assert project.result(call) == ("FAILURE", "WorkerLostError")


def test_soft_shutdown_stores_results_and_leaves_the_backlog_until_a_second_signal(project):
    worker = project.start_celery("worker", "-c2", SETTINGS=SOFT)
    short = project.send("hold.s('finish')")
    long = project.send("hold.s('never opened')")
    project.await_event("started", number=2)
    project.send("hold.s('finish')")

    worker.popen.send_signal(signal.SIGQUIT)
    worker.await_log("Initiating Soft Shutdown")
    project.open_gate("finish")
    assert project.await_result(short).state == "SUCCESS"
    worker.popen.send_signal(signal.SIGQUIT)
    worker.wait()

    assert project.result(long) == ("FAILURE", "WorkerLostError")
    assert statuses(project) == {"completed": 1, "failed": 1, "pending": 1}


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("shutdowns", [2, heavy(20)])
def test_shutdowns_under_a_backlog_fail_no_unstarted_call_and_repeat_none(project, shutdowns):
    project.open_gate("open")

    for number in range(shutdowns):
        project.send("celery.group(hold.s('open') for _ in range(200))")
        started_count = len(project.events("started"))
        worker = project.start_celery("worker", "-c4", SETTINGS=SOFT if number % 2 else "{}")
        project.await_event("started", number=started_count + 10)
        worker.popen.send_signal(signal.SIGQUIT)
        worker.wait()

    starts = Counter(event["id"] for event in project.events("started"))
    ended = project.queue.list(["completed", "failed", "running"], task_type="hold")
    assert starts == Counter(task.headers["celery_id"] for task in ended)
