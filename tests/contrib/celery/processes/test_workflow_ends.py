"""How workflows end under `celery worker`, and what its log and its errbacks say."""

import json
import signal

import psutil
import pytest

from tests.contrib.celery.processes.comparison import LOADER, SIDES, project_on
from tests.contrib.celery.processes.projects import Project
from tests.contrib.celery.processes.stores import running_store
from tests.support.processes import await_true

pytestmark = pytest.mark.long


@pytest.fixture(scope="module", params=SIDES)
def routed(request, tmp_path_factory):
    """A project whose worker doesn't serve the default queue."""
    settings = json.dumps({"task_routes": {"unchanged.*": {"queue": "math"}}})
    folder = tmp_path_factory.mktemp("routed")
    with project_on(request.param, folder, "unchanged", SETTINGS=settings) as project:
        options = "--without-mingle", "--without-gossip", "-c1", "-Qmath", "-linfo"
        project.worker = project.start_celery("worker", *options)
        yield project


def test_routed_chord_runs_a_body_of_several_steps(routed):
    call = routed.send("celery.group(add.s(1, 2), add.s(3, 4)) | total.s() | add.s(10)")

    assert routed.await_result(call) == ("SUCCESS", 20)


def test_end_of_a_call_is_logged_once(routed):
    routed.await_result(routed.send("divide.s(1, 0)"))
    routed.await_result(routed.send("divide.s(1, 1)"))
    # The only slot takes this call after the ends of the others are stored and logged.
    last = routed.send("add.s(1, 2).set(countdown=1) | add.s(3)")
    routed.worker.await_log(f"{last}] succeeded")

    lines = [line for line in routed.worker.log.splitlines() if "Task " in line]
    ends = [line for line in lines if "unchanged.divide" in line and " received" not in line]
    assert len(ends) == 2


def test_call_that_loses_its_lease_names_its_worker_and_sends_no_next_step(request, tmp_path):
    with (
        running_store(request, "sqlite", tmp_path) as store,
        Project(tmp_path, "plain", store.url) as project,
    ):
        frozen = project.start_celery("worker", "-c1", "-nfirst@shop", "--include=short_lease")
        call = project.evaluate(
            "(hold.s('finish').on_error(record_worker.s()) | tick.si()).delay().parent.id"
        )
        project.await_event("started", id=call)

        with store.outage():  # or the worker might freeze while it holds SQLite's lock
            frozen.popen.send_signal(signal.SIGSTOP)
            await_true(lambda: psutil.Process(frozen.popen.pid).status() == psutil.STATUS_STOPPED)
        project.start_celery("worker", "-c1", "-nsecond@shop")
        errback = project.await_event("errback", id=call)
        project.open_gate("finish")
        frozen.popen.send_signal(signal.SIGCONT)
        frozen.stop()

        assert errback["worker"] == "first@shop"
        assert not any(project.queue.list(task_type="plain.tick"))
        assert project.result(call) == ("FAILURE", "WorkerLostError")


def test_loader_refuses_a_call_for_the_broker_of_another_service(tmp_path):
    with Project(tmp_path, "two_apps", **LOADER) as project:
        refusal = project.evaluate("refusal_of(billing, 'billing.charge')")
        assert refusal.startswith("ConfigurationError")
        assert 'loader="app"' in refusal

        assert project.evaluate("refusal_of(left_alone, 'billing.charge')") is None
        project.send("add.s(1, 2)")
        project.evaluate("app.autodiscover_tasks(['shop'])")
        assert project.evaluate("refusal_of(app, 'shop.tasks.send')") is None

        assert {task.name for task in project.queue.list()} == {"unchanged.add", "shop.tasks.send"}
