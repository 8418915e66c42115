"""Without `acks_late`, nothing runs a call twice, and no outage keeps a time limit from firing."""

import signal

import pytest

from tests.contrib.celery.processes.projects import Project
from tests.contrib.celery.processes.stores import running_store
from tests.support.marks import heavy
from tests.support.processes import await_true, is_gone

pytestmark = pytest.mark.long

HOLD = "hold.s('finish').on_error(record_error.s())"
LOST = ("FAILURE", "WorkerLostError")


@pytest.fixture
def project(tmp_path):
    with Project(tmp_path, "plain") as project:
        yield project


def assert_lost_once(project, call):
    assert project.await_result(call) == LOST
    assert project.await_event("errback", id=call)["error"] == "WorkerLostError"
    assert len(project.events("started", id=call)) == 1


def test_killed_workers_call_fails_and_can_be_replayed_and_its_backlog_runs(project):
    # Quick calls come first, since a worker prefetches a task that it knows to be quick.
    project.open_gate("open")
    for _ in range(20):
        project.send("hold.s('open')")
    call = project.send(HOLD)
    backlog = [project.send("hold.s('open')") for _ in range(20)]
    worker = project.start_celery("worker", "-c1")
    child = project.await_event("started", id=call)["pid"]

    worker.popen.kill()
    await_true(lambda: is_gone(child))
    project.open_gate("finish")
    project.start_celery("worker", "-c1")

    assert_lost_once(project, call)
    assert {project.await_result(each).state for each in backlog} == {"SUCCESS"}
    [task] = project.tasks_of(call)
    project.queue.replay(task.id)
    await_true(lambda: project.result(call).state == "SUCCESS", 120)


@pytest.mark.parametrize("includes", [[], ["--include=early_losses"]], ids=["usual", "early"])
def test_cold_shutdown_fails_a_call_and_requeues_one_with_acks_late(project, includes):
    worker = project.start_celery("worker", "-c2", *includes)
    call = project.send(HOLD)
    late = project.send("hold_late.s('finish')")
    project.await_event("started", number=2)

    worker.popen.send_signal(signal.SIGQUIT)
    worker.wait()

    assert_lost_once(project, call)
    assert [task.status for task in project.tasks_of(late)] == ["pending"]


def test_call_whose_lease_lapses_is_not_run_by_a_peer(project):
    frozen = project.start_worker("--lease=3s")
    call = project.send(HOLD)
    project.await_event("started", id=call)

    frozen.popen.send_signal(signal.SIGSTOP)
    project.start_worker("--lease=3s")
    assert project.await_result(call) == LOST
    frozen.popen.send_signal(signal.SIGCONT)
    project.open_gate("finish")
    frozen.stop()

    assert_lost_once(project, call)


def test_call_that_holds_the_gil_for_longer_than_the_lease_keeps_it(project):
    project.start_worker("--lease=4s")
    call = project.send("hold_gil.s(6)")

    assert project.await_result(call) == ("SUCCESS", None)
    assert [task.attempt for task in project.tasks_of(call)] == [1]


@pytest.mark.parametrize("kind", ["sqlite", heavy("postgres"), heavy("seaweed")])
def test_time_limits_fire_during_a_store_outage(request, tmp_path, kind):
    with (
        running_store(request, kind, tmp_path, can_fail=True) as store,
        Project(tmp_path, "plain", store.url, **store.variables) as project,
    ):
        # The second limits are due after the first child has been replaced.
        calls = [
            project.send(f"sleep.s().set(soft_time_limit={soft}, time_limit={soft + 1})")
            for soft in (3, 5)
        ]
        project.start_celery("worker", "-c2")
        children = [project.await_event("started", id=call)["pid"] for call in calls]

        with store.outage():
            await_true(lambda: all(map(is_gone, children)), 120)

        assert len(project.events("interrupted")) == 2
        for call in calls:
            assert project.await_result(call) == ("FAILURE", "TimeLimitExceeded")
            assert len(project.events("started", id=call)) == 1


def test_child_that_is_forked_during_an_import_can_import_that_module(project):
    project.send("use_slow_module.s().set(countdown=2, expires=1)")
    project.start_celery("worker", "-c2", "--max-tasks-per-child=1")
    project.await_event("importing")
    calls = [project.send("add.s(1, 2)") for _ in range(4)]
    for call in calls:
        project.await_result(call)

    assert project.await_result(project.send("use_slow_module.s()")) == ("SUCCESS", 42)


@pytest.mark.heavy
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "seaweed"])
def test_a_thousand_forks_under_load_run_each_call_once(request, tmp_path, kind):
    with (
        running_store(request, kind, tmp_path) as store,
        Project(tmp_path, "plain", store.url, **store.variables) as project,
    ):
        project.open_gate("open")
        worker = project.start_celery("worker", "-c8", "--max-tasks-per-child=1")

        # Each child uses the store too, since it sends the next step.
        for _ in range(100):
            project.send("celery.chain([hold.si('open') for _ in range(10)])")
        await_true(lambda: len(project.events("started")) >= 1000, 1500)
        project.await_idle()
        worker.stop()

        assert len({event["id"] for event in project.events("started")}) == 1000
        assert [task.status for task in project.queue.list()] == ["completed"] * 1000
