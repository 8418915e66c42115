"""The schedules of an app or a function that has left a site stop, and leave no runs behind."""

import os
import subprocess
import sys

import pytest

from buquet import connect

pytestmark = pytest.mark.long

SETTINGS = """
import os
INSTALLED_APPS = [*os.environ["APPS"].split(), "buquet.contrib.django"]
TASKS = {"default": {"BACKEND": "buquet.contrib.django.backend.BuquetBackend"}}
"""

PERIODIC = """
from django.tasks import task
from buquet.contrib.django import tasks

@tasks.periodic("* * * * *", name="digest", catch_up="all")
@task
def digest(): ...
"""

BURST = """
import datetime, importlib, os, django, time_machine
time_machine.travel(datetime.timedelta(minutes=int(os.environ["MINUTES"]))).start()
django.setup()
from buquet.contrib.django.worker import make_worker
for name in os.environ["IMPORTS"].split():
    importlib.import_module(name)
make_worker().run(burst=True)
"""


@pytest.fixture
def queue(tmp_path):
    with connect(f"sqlite:///{tmp_path}/queue.db") as queue:
        yield queue


@pytest.fixture
def burst(tmp_path):
    for package in "mysite", "mysite/blog", "blog":
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").touch()
    (tmp_path / "mysite" / "settings.py").write_text(SETTINGS)

    def burst(minutes, apps="", imports=""):
        variables = {"MINUTES": str(minutes), "APPS": apps, "IMPORTS": imports}
        variables["BUQUET_URL"] = f"sqlite:///{tmp_path}/queue.db"
        variables["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
        command = [sys.executable, "-B", "-c", BURST]
        subprocess.run(command, cwd=tmp_path, env=os.environ | variables, check=True, timeout=120)

    return burst


@pytest.mark.parametrize("app", ["blog", "mysite.blog"])
def test_schedule_of_an_app_that_is_no_longer_installed_stops(tmp_path, queue, burst, app):
    (tmp_path / app.replace(".", "/") / "tasks.py").write_text(PERIODIC)
    burst(0, apps=app)

    burst(1)
    burst(4)

    assert queue.schedules.get("digest").is_removed


@pytest.mark.parametrize("module", ["blog.nightly", "mysite.tasks"])
def test_schedule_in_a_module_that_only_one_worker_imports_goes_on(tmp_path, queue, burst, module):
    (tmp_path / f"{module.replace('.', '/')}.py").write_text(PERIODIC)
    burst(0, apps="blog", imports=module)

    burst(0, apps="blog")

    assert queue.schedules.get("digest").removal is None


@pytest.mark.parametrize("is_deleted", [True, False])
def test_runs_are_cancelled_only_if_their_function_is_deleted(tmp_path, queue, burst, is_deleted):
    module = tmp_path / "blog" / "tasks.py"
    module.write_text(PERIODIC)
    burst(0, apps="blog")
    module.write_text("" if is_deleted else PERIODIC.replace("@tasks.periodic", "#"))

    burst(2, apps="blog")
    burst(5, apps="blog")

    runs = list(queue.list())
    assert queue.schedules.get("digest").is_removed
    assert {run.status for run in runs} - {"cancelled"} == (set() if is_deleted else {"completed"})
    assert any(run.deferred_since for run in runs) == is_deleted
