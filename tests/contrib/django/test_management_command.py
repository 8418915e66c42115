"""`manage.py buquet`, as people type it."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from buquet import connect
from buquet.cli.app import app
from tests.contrib.django.project.shop.tasks import task

SETTINGS = """
from pathlib import Path

BASE_DIR = Path(__file__).parent
DEBUG = True
INSTALLED_APPS = ["buquet.contrib.django"]
BACKEND = "buquet.contrib.django.backend.BuquetBackend"
TASKS = {
    "default": {"BACKEND": BACKEND},
    "far": {"BACKEND": BACKEND, "OPTIONS": {"path": BASE_DIR / "far.db"}},
}
"""

JOBS = f"""
import os

from buquet.contrib.django import tasks
from {task.__module__} import task

@tasks.options(isolate=True, max_retries=0)
@task(backend="far", takes_context=True)
async def convert(context, crash=False):
    context.report_progress(0.5)
    return os._exit(1) if crash else context.attempt
"""

ENQUEUE = """
from jobs import convert

convert.enqueue(crash=True)
convert.enqueue()
convert.using(ttl_seconds=0).enqueue()
"""


@pytest.mark.long
def test_a_backend_is_served_and_listed_by_function(tmp_path: Path) -> None:
    (tmp_path / "mysite.py").write_text(SETTINGS)
    (tmp_path / "jobs.py").write_text(JOBS)

    def manage(*arguments: str) -> str:
        done = subprocess.run(
            [sys.executable, "-m", "django", *arguments, "--settings", "mysite"],
            cwd=tmp_path,
            env=os.environ | {"BUQUET_URL": "sqlite:///default.db"},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    manage("shell", "-c", ENQUEUE)
    manage("buquet", "--backend=far", "worker", "--burst", "--queue-name", "default")

    with connect(path=tmp_path / "far.db") as queue:
        outputs = {each.status: each.output for each in queue.list()}
    assert outputs == {"failed": None, "completed": 1, "expired": None}
    names = manage("buquet", "list", "--status", "expired", "--fields", "name", "--backend", "far")
    assert names == "jobs.convert\n"
    assert json.loads(manage("buquet", "--json", "list")) == []


@pytest.mark.parametrize("command", ["list", "worker"])
def test_plain_buquet_points_to_manage_py(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    (tmp_path / "manage.py").touch()
    (tmp_path / "shop").mkdir()
    monkeypatch.chdir(tmp_path / "shop")
    monkeypatch.delenv("BUQUET_URL", raising=False)

    result = CliRunner().invoke(app, [command])

    assert result.exit_code == 2
    assert "put 'python ../manage.py' before this command" in result.output


NAMED = f"""
from buquet.contrib.django import tasks
from {task.__module__} import task

@task(queue_name="a")
def native(): ...

for name in "abc":
    tasks.task(name, queue_name=name)(lambda: None)
"""


@pytest.mark.long
def test_manage_py_takes_queue_names_for_every_command_and_more_than_once(tmp_path: Path) -> None:
    settings = (
        SETTINGS + 'TASKS["default"]["QUEUES"] = ["default", "a"]\nINSTALLED_APPS += ["shop"]'
    )
    (tmp_path / "mysite.py").write_text(settings)
    (tmp_path / "buquet.toml").write_text('[worker]\nqueue_name = ["c"]')  # arguments win
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/tasks.py").write_text(NAMED)

    def manage(arguments: str) -> list[str]:
        command = [sys.executable, "-m", "django", *arguments.split(), "--settings", "mysite"]
        return sorted(subprocess.check_output(command, cwd=tmp_path, text=True).split())

    with connect(path=tmp_path / "queue.db") as queue:
        manage("buquet submit -t shop.tasks.native")
        for worker in ("buquet worker", "buquet_worker --types a --types b,django:a"):
            queue.submit_many([(name, {}) for name in "abc"])
            manage(f"{worker} --burst --queue-name a --queue-name b")
            assert {task.name for task in queue.list("pending")} == {"c"}

    names = manage("buquet --queue-name a list --fields name --queue-name c")
    assert names == ["a", "a", "c", "c", "shop.tasks.native"]
