"""What is built can be installed elsewhere, and is all there. Needs the package index."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from datetime import timedelta
from importlib.metadata import version
from pathlib import Path

import pytest

from buquet import connect
from buquet.clock import STORE_TIME_PRECISION_SECONDS
from tests.docs.reading import README, ROOT, blocks, shown
from tests.support.helpers import wait_until
from tests.support.s3_servers import S3Server

pytestmark = pytest.mark.long

CONSUMER = ROOT / "tests" / "typed" / "consumer.py"
CONTAINER = ROOT / "examples" / "container"

JOBS = """
from datetime import timedelta
from buquet import Registry, Worker, connect

tasks = Registry()

@tasks.task(ttl=timedelta(seconds=2))
def send_code(phone: str) -> None:
    raise AssertionError("A sweep runs no tasks.")

@tasks.on_expired
def apologise(task):
    print("too late:", task.id)

worker = Worker(connect(), tasks)
"""


def run(*command: str | Path, folder: Path) -> str:
    """Run a command that finds none of the source; return what it prints."""
    hidden = ("PYTHONPATH", "DJANGO_SETTINGS_MODULE")
    environment = {name: value for name, value in os.environ.items() if name not in hidden}
    done = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The Python of a new environment, into which the clone was installed with its extras."""
    python = new_python(tmp_path_factory.mktemp("clean"))
    install(python, f"{ROOT}[django,flask]")
    return python


def new_python(folder: Path) -> Path:
    run(sys.executable, "-m", "venv", "--without-pip", folder / "venv", folder=folder)
    return folder / "venv" / "bin" / "python"


def install(python: Path, *what: str | Path) -> None:
    """Install what the arguments of pip name."""
    pip = (sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--no-compile")
    run(*pip, "--constraint", ROOT / "constraints.txt", *what, folder=python.parent)


def test_the_clone_installs_with_its_extras(python: Path) -> None:
    modules = "buquet.contrib.flask, buquet.contrib.django"

    assert run(python, "-c", f"import {modules}", folder=python.parent) == ""


def test_wheel_and_sdist_install_what_runs_and_has_types(python: Path, tmp_path: Path) -> None:
    run(sys.executable, "-m", "build", "--outdir", tmp_path, ROOT, folder=tmp_path)

    for built in (*tmp_path.glob("*.whl"), *tmp_path.glob("*.tar.gz")):
        install(python, "--force-reinstall", "--no-deps", built)
        printed = run(python, "-m", "buquet", "--version", folder=tmp_path)
        assert printed == f"buquet {version('buquet')}\n"

        migration = "buquet.contrib.django.migrations.0001_initial"
        run(python, "-c", f"__import__({migration!r})", folder=tmp_path)

        program = tmp_path / "consumer.py"
        program.write_text(CONSUMER.read_text())
        run(python, program, folder=tmp_path)
        options = ("--config-file=", "--strict", f"--python-executable={python}")
        run(sys.executable, "-m", "mypy", *options, program, folder=tmp_path)
    assert len(list(tmp_path.glob("buquet-*"))) == 2


def wheel(folder: Path) -> str:
    run(sys.executable, "-m", "build", "--wheel", "--outdir", folder, ROOT, folder=folder)
    (built,) = folder.glob("*.whl")
    return str(built)


def git_url(folder: Path) -> str:
    """Commit the work tree to a new repository: the checkout may have changes, or no history."""
    git = ("git", "-c", "user.name=Test", "-c", "user.email=test@example.org")
    run(*git, "init", folder=folder)
    run(*git, f"--work-tree={ROOT}", "add", "--all", folder=folder)
    run(*git, "commit", "--no-gpg-sign", "--message=Test", folder=folder)
    return f"git+{folder.as_uri()}"


@pytest.mark.parametrize("source", [wheel, pytest.param(git_url, marks=pytest.mark.heavy)])
def test_the_readme_example_runs_outside_the_checkout(
    source: Callable[[Path], str], tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    # An environment without extras, which could hide a dependency that we forgot to declare.
    python = new_python(tmp_path)
    install(python, source(tmp_path_factory.mktemp("source")))
    program, _ = blocks(README, "python")
    (commands,) = [each for each in blocks(README, "sh") if "python tasks.py" in each]
    (tmp_path / "tasks.py").write_text(program)
    script = f'PATH="$PWD/venv/bin"\n{commands}'

    printed = run("bash", "-euc", script, folder=tmp_path).splitlines()

    assert printed[: len(shown(program))] == shown(program)
    with connect(path=tmp_path / "queue.db") as queue:
        assert "sent to bob@example.org" in [task.output for task in queue.list("completed")]


def test_the_command_of_the_container_runs_tasks_and_keeps_it_healthy(tmp_path: Path) -> None:
    text = (CONTAINER / "Dockerfile").read_text().replace("/tmp/buquet", f"{tmp_path}/health")
    found = re.search(r"^HEALTHCHECK .*? CMD (.*)$.*^CMD (.*)$", text, re.MULTILINE | re.DOTALL)
    assert found is not None
    health, command = found[1], json.loads(found[2])
    with connect(path=tmp_path / "queue.db") as queue:
        task = queue.submit("greet", {"name": "Ann"})

        subprocess.run(
            [sys.executable, "-m", *command, "--burst"],
            cwd=CONTAINER,
            env=os.environ
            | {"BUQUET_URL": f"sqlite:///{tmp_path}/queue.db", "PYTHONPATH": str(ROOT)},
            check=True,
        )

        assert queue.get(task.id).output == "Hello Ann"
    subprocess.run(["sh", "-c", health], check=True)


@pytest.mark.main_job
def test_cron_expires_a_late_task_with_the_installed_wheel(
    seaweed: S3Server, tmp_path: Path
) -> None:
    python = new_python(tmp_path)
    install(python, wheel(tmp_path))
    (tmp_path / "jobs.py").write_text(JOBS)
    url = seaweed.url()
    crontab = {name: value for name, value in os.environ.items() if name.startswith("AWS_")}
    crontab |= {"BUQUET_URL": url, "BUQUET_ENDPOINT_URL": seaweed.endpoint}

    def cron(program: str, *arguments: str) -> str:
        variables = (f"{name}={value}" for name, value in crontab.items())
        printed = run("env", "-i", *variables, python.parent / program, *arguments, folder=tmp_path)
        print("$", program, *arguments, end=f"\n{printed}")  # noqa: T201 -- for the log of CI
        return printed

    task_id = cron("python", "-c", "import jobs; print(jobs.send_code.submit('555').id)").strip()
    with connect(url, endpoint_url=seaweed.endpoint) as queue:
        late = queue.get(task_id).expires_at + timedelta(seconds=STORE_TIME_PRECISION_SECONDS)
        wait_until(lambda: queue.now() > late)

    swept = cron("buquet", "sweep", "jobs:worker").splitlines()
    again = cron("buquet", "sweep", "jobs:worker").splitlines()
    crontab |= {"TTY_COMPATIBLE": "1", "NO_COLOR": "1"}  # an operator's terminal
    listed = cron("buquet", "list", "--status", "expired")

    assert {f"too late: {task_id}", "expired: 1"} <= set(swept)
    assert "expired: 0" in again
    assert f"too late: {task_id}" not in again
    assert re.search(rf"{task_id} +expired .*jobs.send_code.*no worker", listed, re.DOTALL)
