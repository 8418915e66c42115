"""The examples of the page on Celery run as they stand."""

import os
import re
import subprocess
import sys

import pytest

from buquet import connect
from buquet.contrib.celery.registry import TASK_OPTIONS
from tests.docs.reading import ROOT, blocks

PAGE = ROOT / "docs" / "celery.md"


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A folder with the page's modules."""
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE")
    monkeypatch.setenv("BUQUET_URL", f"sqlite:///{tmp_path}/queue.db")
    for code in blocks(PAGE, "python"):
        name = re.match(r"# (\w+\.py)", code)
        if name or "def test_" in code:
            (tmp_path / (name[1] if name else "test_jobs.py")).write_text(code)
    return tmp_path


def python(folder, *arguments, env=None):
    command = [sys.executable, *arguments]
    options = {"cwd": folder, "env": env, "capture_output": True, "text": True}
    return subprocess.run(command, check=True, **options).stdout


def test_page_names_every_task_option():
    text = PAGE.read_text()

    assert [name for name in TASK_OPTIONS if f"`{name}`" not in text] == []
    assert set(re.findall(r'buquet=\{"(\w+)"', text)) <= set(TASK_OPTIONS)


@pytest.mark.long
@pytest.mark.usefixtures("each_lazy_imports_mode")
def test_two_variables_move_an_unchanged_app(folder):
    module = folder / "jobs.py"
    unchanged = module.read_text().replace(
        "from buquet.contrib.celery import", "from celery import"
    )
    # If the variables had no effect, Celery would otherwise connect to its default broker.
    module.write_text(f'{unchanged}\napp.conf.broker_url = "filesystem://"\n')
    *exports, worker_command = blocks(PAGE, "sh")[0].splitlines()
    variables = dict(line.removeprefix("export ").split("=") for line in exports)
    environment = os.environ | variables
    call = "from jobs import add; print(add.delay(1, 2).get(timeout=120))"

    with subprocess.Popen(
        [sys.executable, "-m", *worker_command.split()], cwd=folder, env=environment
    ) as worker:
        try:
            assert python(folder, "-c", call, env=environment) == "3\n"
        finally:
            worker.terminate()


@pytest.mark.long
@pytest.mark.usefixtures("each_lazy_imports_mode")
def test_first_app_runs_and_is_swept_from_cron(folder):
    send = "from jobs import add; add.delay(1, 2); add.apply_async((3, 4), expires=0)"
    python(folder, "-c", send)
    (folder / ".venv").symlink_to(sys.prefix)
    variable, job = blocks(PAGE, "")[0].replace("/srv/app", str(folder)).splitlines()
    cron_command = f"export {variable}; {job.lstrip('* ')}"
    [worker_command] = [each for each in blocks(PAGE, "sh") if "buquet worker jobs" in each]

    subprocess.run(["sh", "-c", cron_command], check=True)
    with connect() as queue:
        assert [task.name for task in queue.list("expired")] == ["jobs.add"]
        burst = worker_command.replace("buquet ", ".venv/bin/buquet ").strip() + " --burst"
        subprocess.run(["sh", "-ec", burst], cwd=folder, check=True)

        assert [task.output["result"] for task in queue.list("completed")] == [3]


@pytest.mark.long
def test_example_of_a_test_passes(folder):
    assert "1 passed" in python(folder, "-m", "pytest", "-q", "-p", "no:cacheprovider")


@pytest.mark.long
@pytest.mark.usefixtures("each_lazy_imports_mode")
def test_flask_example_serves_celerys_tasks(folder):
    with (folder / "shop.py").open("a") as file:
        file.write("\n@celery_app.task\ndef hello(): return 'hello'\n")
    python(folder, "-c", "from shop import *\nwith app.app_context(): hello.delay()")

    python(folder, "-m", "flask", "--app", "shop", "buquet", "worker", "--burst")

    with connect() as queue:
        assert [task.output["result"] for task in queue.list()] == ["hello"]
