"""One kill during a backlog costs only a few of a Django project's tasks their deadline."""

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from buquet import connect
from tests.support.marks import heavy
from tests.support.postgres import postgres_server
from tests.support.processes import REPO, await_true

TASK_COUNT = 2000
MAX_EXPIRED = 16

MANAGE = """
import os
from django.core.management import execute_from_command_line

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
execute_from_command_line()
"""

SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["shop", "buquet.contrib.django"]
"""

TASKS = """
import os
import signal
import sys
from itertools import count

from buquet.contrib.django import tasks

starts = count(1)

@tasks.on_startup
def wait_for_test():
    print("ready", flush=True)
    sys.stdin.readline()

@tasks.task
def send_code(customer: int):
    if next(starts) == int(os.environ["KILL_AT_START"]):
        os.kill(os.getpid(), signal.SIGKILL)

def submit(task_count, urgent_count, ttl):
    for customer in range(urgent_count, task_count):
        send_code.using(ttl=86400).submit(customer)
    for customer in range(urgent_count):
        send_code.using(ttl=ttl, priority=1).submit(customer)
"""

KILL_AT_START = 30
"""By then, the worker has learned that the tasks are quick, and has begun to claim them ahead."""


class Project(ExitStack):
    """A Django project with its queue on PostgreSQL. On exit, it kills its workers."""

    def __init__(self, folder, url):
        super().__init__()
        self.url = url
        self._folder = folder
        self._environment = os.environ | {"BUQUET_URL": url, "PYTHONPATH": str(REPO)}
        (folder / "shop").mkdir()
        (folder / "shop/tasks.py").write_text(TASKS)
        (folder / "manage.py").write_text(MANAGE)
        (folder / "settings.py").write_text(SETTINGS)

    def manage(self, *arguments):
        command = [sys.executable, "manage.py", *arguments]
        return subprocess.check_output(command, cwd=self._folder, env=self._environment, text=True)

    def ids_with(self, status):
        listed = self.manage("buquet", "list", "--status", status, "--all", "--json")
        return {task["id"] for task in json.loads(listed)}

    def load_worker(self, machine, options, *, kill_at_start=0):
        """Start a worker that waits for `release`, so that loading Django uses up no deadline."""
        # A worker that shared the dead worker's temporary directory wouldn't wait for the lease.
        temporary_directory = self._folder / machine
        temporary_directory.mkdir()
        variables = {"TMPDIR": str(temporary_directory), "KILL_AT_START": str(kill_at_start)}
        process = subprocess.Popen(
            [sys.executable, "manage.py", "buquet", "worker", *options],
            cwd=self._folder,
            env=self._environment | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.enter_context(process)
        self.callback(process.kill)
        assert process.stdout.readline() == "ready\n"
        return process


def release(worker):
    print(file=worker.stdin, flush=True)


@pytest.fixture
def project(tmp_path):
    with postgres_server() as server, Project(tmp_path, server.create_database()) as project:
        yield project


# In the first case, only the tasks that run first have a near deadline. They take about a second,
# so a slow machine can't make them expire.
@pytest.mark.parametrize(
    ("urgent_count", "ttl", "options"),
    [(200, 30, ["--lease=30s"]), heavy(TASK_COUNT, 60, [])],
    ids=["short lease", "default settings"],
)
def test_one_kill_during_a_backlog_makes_few_tasks_expire(project, urgent_count, ttl, options):
    doomed = project.load_worker("first machine", options, kill_at_start=KILL_AT_START)
    replacement = project.load_worker("second machine", options)
    submit = f"from shop.tasks import submit; submit({TASK_COUNT}, {urgent_count}, {ttl})"
    project.manage("shell", "-c", submit)

    release(doomed)
    assert doomed.wait(60) == -signal.SIGKILL
    release(replacement)
    with connect(project.url) as queue:
        await_true(lambda: not any(queue.list(["pending", "running"], limit=1)), within=600)
    project.manage("buquet", "sweep")

    expired = project.ids_with("expired")
    # The lease outlasts the deadlines, so at least the task that was running has expired.
    assert 1 <= len(expired) <= MAX_EXPIRED
    assert len(project.ids_with("completed")) == TASK_COUNT - len(expired)
