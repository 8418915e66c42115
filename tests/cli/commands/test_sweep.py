"""A sweep calls the hooks of the application that it is given."""

import json
import subprocess
import sys
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from buquet import Queue
from tests.support.helpers import wait_until
from tests.support.workers import claim_task

JOBS = """
from buquet import Worker, connect

worker = Worker(connect(path="queue.db"))
worker.task("fax")(lambda input: print("ran"))
worker.queue.on_expired(lambda task: print("hook: expired"))
worker.on_failed(lambda task: print("hook: failed"))
"""

FLASK = """
from flask import Flask, current_app
from buquet.contrib.flask import Buquet

app = Flask("hook")
app.config["BUQUET_URL"] = "sqlite:///queue.db"
buquet = Buquet(app)
buquet.task("fax")(lambda: print("ran"))
worker = buquet.worker(app)
worker.queue.on_expired(lambda task: print(f"{current_app.name}: expired"))
worker.on_failed(lambda task: print(f"{current_app.name}: failed"))
"""

SETTINGS = """
BASE_DIR = "."
INSTALLED_APPS = ["store", "buquet.contrib.django"]
TASKS = {"default": {"BACKEND": "buquet.contrib.django.backend.BuquetBackend", "QUEUES": []}}
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}
"""

DJANGO = """
from django.db import connection
from buquet.contrib.django import get_queue
from django.tasks.signals import task_finished
from django.tasks import task

@task
def fax(): ...

connection.ensure_connection()
connection.connection.close()  # as when the database restarts
connection.is_usable = lambda: False  # as a server's backend then says; that of SQLite never does

@get_queue().on_expired
def expired(task):
    print(*connection.cursor().execute("SELECT 'hook: expired'").fetchone())

task_finished.connect(lambda **_: print("hook: failed"), weak=False)
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "line",
    [
        "buquet sweep jobs:worker --json",
        "buquet sweeper jobs:worker --json",
        "flask buquet sweep --json",
        "flask buquet sweeper",
        "django buquet sweep --json",
        "django buquet sweeper",
        "django buquet_sweep",
    ],
)
def test_a_sweep_calls_each_hook_once(line: str, queue: Queue, tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    files = {"jobs": JOBS, "app": FLASK, "settings": SETTINGS, "store/tasks": DJANGO}
    for name, code in files.items():
        (tmp_path / f"{name}.py").write_text(code)
    task_type = "django:default" if "django" in line else "fax"
    call = {"task": "store.tasks.fax", "args": [], "kwargs": {}, "backend": "default"}
    due = queue.submit(task_type, call)
    queue.submit(task_type, call, ttl_seconds=0)
    claim_task(queue, queue.submit(task_type, call, max_retries=0).id, lease=timedelta(0))

    with subprocess.Popen(
        [sys.executable, "-m", *line.split()],
        cwd=tmp_path,
        env={"DJANGO_SETTINGS_MODULE": "settings"},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as running:
        if "sweeper" in line:
            wait_until(lambda: len(list(queue.list(["failed", "expired"]))) == 2)
            running.terminate()
        out, err = running.communicate()

    assert running.returncode == 0, err
    assert (out + err).count("hook: expired\n") == 1, err
    assert (out + err).count("hook: failed\n") == 1, err
    assert queue.get(due.id).attempt == 0
    assert "--json" not in line or json.loads(out)["expired"] == 1


def test_a_plain_sweep_does_not_import_the_configured_app(
    command: Callable[..., Any], queue: Queue, tmp_path: Path
) -> None:
    (tmp_path / "buquet.toml").write_text('app = "missing:worker"')
    queue.submit("fax", ttl_seconds=0)

    assert "There is no module 'missing'" in command("sweep", "missing:worker").stderr
    assert "expired: 1\n" in command("sweep").stdout
