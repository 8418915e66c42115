"""Celery's own command line, on an app that runs on buquet."""

import json

import pytest

from tests.contrib.celery.processes.projects import Project
from tests.support.processes import await_true

pytestmark = pytest.mark.long

CELERY = ("-m", "celery", "-A", "plain")


@pytest.fixture
def project(tmp_path):
    with Project(tmp_path, "plain") as project:
        yield project


@pytest.mark.parametrize(
    ("command", "advice"), [("worker", "buquet worker"), ("beat", "beat_scheduler")]
)
def test_celery_worker_and_beat_say_what_to_use_instead(project, command, advice):
    done = project.run(*CELERY, command, status=1)

    output = done.stdout + done.stderr
    assert f"`celery {command}`" in output
    assert advice in output.strip().splitlines()[-1]


def test_celery_beat_with_another_scheduler_takes_the_schedule_from_the_workers(project):
    settings = {
        "beat_scheduler": "plain:OwnScheduler",
        "beat_schedule": {"often": {"task": "plain.tick", "schedule": 1}},
    }
    project.start_worker(SETTINGS=json.dumps(settings))

    project.start(*CELERY, "beat", SETTINGS=json.dumps(settings))

    project.await_event("tick", number=2)
    tick_count = len(project.events("tick"))
    assert len(project.events("entry applied", name="often")) >= tick_count
    assert project.run("-m", "buquet", "schedule", "list", "--json").stdout.strip() == "[]"


def test_celery_inspect_ping_reports_whether_a_worker_is_alive(project):
    worker = project.start_worker()
    await_true(project.queue.workers)

    alive = project.run(*CELERY, "inspect", "ping")
    worker.stop()
    stopped = project.run(*CELERY, "inspect", "ping", status=69)

    assert "pong" in alive.stdout
    assert "1 node online" in alive.stdout
    assert "No nodes replied" in stopped.stdout + stopped.stderr
