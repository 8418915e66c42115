"""A process imports only what it uses, and no program can tell."""

import os
import pickle
import subprocess
import sys
from importlib import import_module

import pytest

LAZY_PACKAGES = ["buquet", "buquet.testing", "buquet.worker"]

WORKER = {"buquet.worker.worker", "buquet.worker.run", "buquet.worker.scheduler"}
FRAMEWORKS = {"boto3", "botocore", "celery", "django", "flask", "psycopg", "buquet.dashboard"}
TERMINAL = {"typer", "rich", "buquet.cli"}

REPORT_MODULES = """
import atexit, os, sys
def report():
    with open(f"{os.environ['REPORTS']}/{os.getpid()}.modules", "w") as file:
        print(os.getppid(), *sys.modules, file=file)
atexit.register(report)
"""

JOBS = """
from buquet import Worker, connect

worker = Worker(connect(), threads=1)

@worker.task("job", isolate=True)
def job(input):
    pass
"""

SITE_WORKERS = """
from django.conf import settings
settings.configure(INSTALLED_APPS=["buquet.contrib.django"])
from buquet.contrib.django import tasks, worker
tasks.task("job")(lambda: None)
worker.make_worker().run(burst=True)

import flask
from buquet.contrib.flask import Buquet
app = flask.Flask("shop")
Buquet(app).worker(app)
"""

SCRAPE = """
import buquet
buquet.connect("memory:")
import prometheus_client
assert b"TYPE buquet_tasks_failed_total" in prometheus_client.generate_latest()
"""


@pytest.fixture
def python(tmp_path):
    """Run Python; return the modules of its process and of each descendant, parents first."""
    (tmp_path / "sitecustomize.py").write_text(REPORT_MODULES)
    own = {"REPORTS": str(tmp_path), "BUQUET_URL": f"sqlite:///{tmp_path}/queue.db"}

    def run(*arguments, stdin=b"", **env):
        env = os.environ | own | {"PYTHONPATH": str(tmp_path)} | env
        subprocess.run([sys.executable, *arguments], input=stdin, env=env, cwd=tmp_path, check=True)
        return list(below(os.getpid()))

    def below(parent):
        for path in tmp_path.glob("*.modules"):
            if (words := path.read_text().split())[0] == str(parent):
                yield set(words[1:])
                yield from below(path.stem)

    return run


@pytest.fixture
def queue(sqlite_queue):
    return sqlite_queue


def test_a_producer_imports_neither_the_worker_nor_the_metrics(python):
    [modules] = python("-c", "from buquet import connect, Registry")

    assert "buquet.client.registry" in modules
    assert not modules & {*FRAMEWORKS, *TERMINAL, "buquet.worker", "prometheus_client"}


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "expected"),
    [("list --status expired", {"tasks"}), ("sweep", {"sweep", "stats"})],
)
def test_a_command_for_cron_imports_only_itself(python, queue, tmp_path, command, expected):
    queue.submit("job")
    (tmp_path / "buquet.toml").write_text("[worker]\nthreads = 2\n")

    [modules] = python("-m", "buquet", *command.split())

    commands = {name.rpartition(".")[2] for name in modules if ".cli.commands." in name}
    assert commands == {*expected, "worker"}  # which checks its part of the file
    assert not modules & {*WORKER, *FRAMEWORKS, "prometheus_client", "rich.console"}
    assert "buquet.values.encode" not in modules
    assert "buquet.client.celery" not in modules


@pytest.mark.long
def test_sites_without_celery_import_nothing_of_it(python):
    [modules] = python("-c", SITE_WORKERS)

    assert {"buquet.contrib.django.worker", "buquet.contrib.flask"} <= modules
    assert not modules & {"celery", "kombu", "buquet.contrib.celery"}


@pytest.mark.long
def test_help_imports_no_framework(python):
    [modules] = python("-m", "buquet", "--help")

    assert "buquet.cli.commands.doctor" in modules
    assert not modules & {"boto3", "botocore", "django", "flask"}


@pytest.mark.long
def test_each_process_of_a_worker_imports_its_part(python, queue, tmp_path):
    (tmp_path / "jobs.py").write_text(JOBS)
    queue.submit("job")

    supervisor, worker, child = python(
        "-m", "buquet", "worker", "jobs:worker", "--processes", "1", "--burst"
    )

    assert not supervisor & {*WORKER, *FRAMEWORKS, "jobs"}
    assert not (worker | child) & {*TERMINAL, *FRAMEWORKS}
    assert "buquet.process.isolated" in child - worker


@pytest.mark.long
def test_command_writes_metrics_to_prometheus_multiproc_dir(python, queue, tmp_path):
    python("-m", "buquet", "submit", "--type", "job", PROMETHEUS_MULTIPROC_DIR=str(tmp_path))

    [counters] = tmp_path.glob("counter_*.db")
    assert b"buquet_tasks_submitted" in counters.read_bytes()


@pytest.mark.long
@pytest.mark.parametrize(
    "program",
    [
        "from buquet import *; Worker, Sweeper, current_context, TaskExpired",
        "import pickle, sys; assert pickle.load(sys.stdin.buffer).input == 7",
        SCRAPE,
    ],
    ids=["star", "pickle", "metrics"],
)
def test_lazy_exports_are_loaded_on_first_use(python, queue, program):
    assert python("-c", program, stdin=pickle.dumps(queue.submit("job", 7)))


@pytest.mark.parametrize("name", LAZY_PACKAGES)
def test_each_lazy_export_exists(name):
    package = import_module(name)

    assert [each for each in package.__all__ if not hasattr(package, each)] == []
