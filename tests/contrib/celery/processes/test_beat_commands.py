"""`celery beat`, `--beat` and `buquet worker` send an app's schedule, alone or together."""

import json
import os

import pytest

from tests.contrib.celery.processes.comparison import SIDES, project_on
from tests.contrib.celery.processes.projects import APPS, Project
from tests.contrib.celery.processes.stores import running_store
from tests.released import RELEASES
from tests.released.code import released_package
from tests.support.processes import await_true

pytestmark = pytest.mark.long

WORKER = ("worker", "--without-mingle", "--without-gossip", "-c1")
INTERVAL_SECONDS = 2


def settings_with(task, *args):
    entry = {"task": task, "schedule": INTERVAL_SECONDS, "args": args}
    return json.dumps({"beat_schedule": {"often": entry}})


@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("is_embedded", [False, True], ids=["beat", "--beat"])
def test_beat_sends_an_unchanged_apps_schedule(tmp_path, side, is_embedded):
    with project_on(side, tmp_path, "unchanged", SETTINGS=settings_with("hold", "open")) as project:
        project.open_gate("open")
        processes = [project.start_celery(*WORKER, *(["--beat"] if is_embedded else []))]
        if not is_embedded:
            processes.append(project.start_celery("beat"))

        project.await_event("started", number=2)

        for process in processes:
            process.stop()
            assert "ERROR" not in process.log


@pytest.mark.parametrize("kind", ["seaweed", "postgres"])
def test_embedded_beat_reconnects_to_the_store_after_its_fork(request, tmp_path, kind):
    settings = settings_with("plain.tick")
    with (
        running_store(request, kind, tmp_path) as store,
        Project(tmp_path, "plain", store.url, SETTINGS=settings, **store.variables) as project,
    ):
        worker = project.start_celery(*WORKER, "--beat")

        project.await_event("tick", number=2)

        worker.stop()
        assert "Could not" not in worker.log


def await_more_ticks(project, number=3):
    project.await_event("tick", number=len(project.events("tick")) + number)


def test_all_kinds_of_scheduler_and_the_last_release_send_each_run_once(tmp_path):
    old = {"PYTHONPATH": os.pathsep.join([str(released_package(RELEASES[-1])), str(APPS)])}
    with Project(tmp_path, "plain", SETTINGS=settings_with("plain.tick")) as project:
        project.start_worker(**old)
        project.await_event("tick")

        project.start_worker()
        project.start_celery("beat")
        project.start_celery(*WORKER, "--beat")
        project.await_event("signal", name="worker_ready", number=3)
        await_more_ticks(project)
        project.start_worker(**old)
        project.await_event("signal", name="worker_ready", number=4)
        await_more_ticks(project)

        sent = [task for task in project.queue.list(task_type="plain.tick") if task.attempt]
        # Celery's scheduler wakes 10 ms early, so a call may be stored just before its interval.
        intervals = [(task.available_at.timestamp() + 0.1) // INTERVAL_SECONDS for task in sent]
        # On a busy machine, a call may be stored only in the interval after its own.
        assert len(sent) <= max(intervals) - min(intervals) + 1
        assert project.queue.schedules.get("often").beat is not None
        listed = project.run("-m", "buquet", "schedule", "list").stdout.split("\t")
        assert (listed[0], listed[1], listed[3]) == ("often", "every 2s", "plain.tick\n")


def test_another_scheduler_leaves_the_entries_to_a_live_buquet_worker(tmp_path):
    (tmp_path / "own.py").write_text(
        "import celery.beat\nclass Scheduler(celery.beat.Scheduler): ..."
    )
    with Project(tmp_path, "plain", SETTINGS=settings_with("plain.tick")) as project:
        worker = project.start_worker()
        project.await_event("tick")
        project.start_celery("beat", "--scheduler=own:Scheduler")
        await_more_ticks(project, 5)

        sent = list(project.queue.list(task_type="plain.tick"))
        assert all("celery_sender" in task.headers for task in sent)

        worker.stop()
        project.start_celery(*WORKER)
        await_more_ticks(project)


def test_stopping_worker_sends_the_schedule_until_its_long_task_ends(tmp_path):
    with Project(tmp_path, "plain", SETTINGS=settings_with("plain.tick")) as project:
        worker = project.start_worker()
        call = project.send("hold.s('gate')")
        project.await_event("started", id=call)

        worker.popen.terminate()
        waiting = len(list(project.queue.list("pending")))
        await_true(lambda: len(list(project.queue.list("pending"))) >= waiting + 3, 60)

        project.open_gate("gate")
        assert worker.wait() == 0


@pytest.mark.parametrize("command", ["buquet", "celery"])
def test_triggered_entry_runs_under_either_worker(tmp_path, command):
    entry = {"task": "plain.tick", "schedule": 86400}
    with Project(
        tmp_path, "plain", SETTINGS=json.dumps({"beat_schedule": {"a": entry}})
    ) as project:
        worker = project.start_worker() if command == "buquet" else project.start_celery(*WORKER)
        await_true(lambda: "a" in project.queue.schedules, 120)

        project.run("-m", "buquet", "schedule", "trigger", "a")

        project.await_event("tick")
        worker.stop()
        assert list(project.queue.list("failed")) == []


def test_burst_runs_the_due_entries(tmp_path):
    with Project(tmp_path, "plain", SETTINGS=settings_with("plain.tick")) as project:
        project.start_worker("--burst").wait()
        ticks_before = len(project.events("tick"))
        next_run_at = project.queue.schedules.get("often").next_run(project.queue.now())
        await_true(lambda: project.queue.now() > next_run_at)

        project.start_worker("--burst").wait()

        assert len(project.events("tick")) > ticks_before
