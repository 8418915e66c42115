"""The store of "Your own store" passes the kit, and its URL works everywhere."""

import json
import os
import re
import subprocess
import sys
import tomllib
from urllib.request import HTTPCookieProcessor, build_opener

import pytest
from typer.main import get_command
from typer.testing import CliRunner

from buquet import connect
from buquet.cli.app import app
from buquet.cli.session import Site, within
from tests.cli.command_tree import commands_of
from tests.docs.reading import ROOT, blocks
from tests.support.store_plugins import installing_plugins

PAGE = ROOT / "docs/own-store.md"
MODULE, TESTS = blocks(PAGE, "python")
PASSWORD = "hunter2"

STRICT_STORE = f"""
from folder_store import FolderStore

def open_store(url, *, token=None, **options):
    assert "{PASSWORD}" in url and token == "own option"
    return FolderStore(url, **options)
"""

HANDLER = """
@tasks.task("double", isolate=True)
def double(number):
    return 2 * number
"""

PLAIN = f"""
from buquet import Registry, Worker, connect
tasks = Registry()
{HANDLER}
worker = Worker(connect(token="own option"), tasks)
"""

FLASK = f"""
import os
from flask import Flask
from buquet.contrib.flask import Buquet
app = Flask("shop")
app.config.update(BUQUET_URL=os.environ["BUQUET_URL"], BUQUET_TOKEN="own option")
tasks = Buquet(app)
{HANDLER}
"""

DJANGO_SETTINGS = """
import os
INSTALLED_APPS = ["buquet.contrib.django", "shop"]
OPTIONS = {"url": os.environ["BUQUET_URL"], "token": "own option"}
TASKS = {"default": {"BACKEND": "buquet.contrib.django.backend.BuquetBackend", "OPTIONS": OPTIONS}}
"""

SITES = {
    "plain": (PLAIN, "buquet worker shop.tasks:worker"),
    "flask": (FLASK, "flask --app shop.tasks buquet worker"),
    "django": (f"from buquet.contrib.django import tasks\n{HANDLER}", "django buquet worker"),
}


@pytest.fixture(autouse=True)
def url(tmp_path, monkeypatch):
    """Install the page's package, and select a store with a password in its URL."""
    (tmp_path / "folder_store.py").write_text(MODULE)
    (tmp_path / "strict_store.py").write_text(STRICT_STORE)
    project = tomllib.loads(*blocks(PAGE, "toml"))["project"]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BUQUET_URL", f"folder://ann:{PASSWORD}@{tmp_path}/queue")
    with installing_plugins(tmp_path) as install:
        install(project["name"], **project["entry-points"]["buquet.stores"])
        install("strict-store", strict="strict_store:open_store")
        yield os.environ["BUQUET_URL"]


page_tests = {"__name__": __name__}
exec(TESTS, page_tests)
TestFolderStore = page_tests["TestFolderStore"]


@pytest.mark.long
def test_the_package_installs_with_its_tests_next_to_the_module(tmp_path):
    package, target = tmp_path / "package", tmp_path / "installed"
    package.mkdir()
    (package / "folder_store.py").write_text(MODULE)
    (package / "test_folder_store.py").write_text(TESTS)
    (package / "pyproject.toml").write_text(*blocks(PAGE, "toml"))

    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", target]
    subprocess.run([*install, package], check=True)

    assert [path.name for path in target.glob("*.py")] == ["folder_store.py"]


@pytest.mark.long
@pytest.mark.parametrize("site", SITES)
def test_processes_and_isolated_handlers_get_the_url_and_options(url, tmp_path, site):
    tasks, command = SITES[site]
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    (tmp_path / "shop/tasks.py").write_text(tasks)
    (tmp_path / "settings.py").write_text(DJANGO_SETTINGS)
    strict_url = url.replace("folder", "strict", 1)
    queue = connect()
    task = queue.submit("double", {"number": 21})

    done = subprocess.run(
        [sys.executable, "-m", *command.split(), "--burst", "--processes=1", "--threads=1"],
        env=os.environ | {"BUQUET_URL": strict_url, "DJANGO_SETTINGS_MODULE": "settings"},
        capture_output=True,
        text=True,
        check=False,
    )

    assert queue.get(task.id).output == 42, done.stderr
    assert f"from strict://…@{tmp_path}/queue" in done.stderr
    assert PASSWORD not in done.stderr
    assert "WARNING" not in done.stderr


def test_a_sites_copy_has_the_options_of_its_plugin(url):
    strict_url = url.replace("folder", "strict", 1)
    queue = connect(strict_url, token="own option")
    queue.submit("mail")

    with within(Site(queue, "")):
        result = CliRunner().invoke(app, ["copy", strict_url, "sqlite:///backup.db"])

    assert result.exit_code == 0, result.output


@pytest.mark.long
def test_one_shot_commands_work_and_show_no_password(url, tmp_path):
    queue = connect()
    late = queue.submit("mail", ttl_seconds=0).id
    task = queue.submit("mail", delay=3600).id
    (tmp_path / "tasks.jsonl").write_text(json.dumps({"type": "mail", "input": 1}))
    (tmp_path / "buquet.toml").write_text('[schedules.daily]\ntype = "mail"\ncron = "@daily"')
    arguments_by_command = {
        "sweep": "",
        "list": "--status expired",
        "submit": "-t mail",
        "submit-many": "tasks.jsonl",
        **dict.fromkeys(["status", "history", "run-now", "cancel", "replay", "expire"], task),
        "resubmit": f"{task} --ttl 1h",
        "wait": late,
        "archive": late,
        **dict.fromkeys(["pause", "resume", "stats", "top", "report", "doctor", "workers"], ""),
        "prune": "--older-than 1d",
        "copy": f"{url} sqlite:///backup.db",
        "schedule add": "nightly -t mail --every 1d",
        **{f"schedule {verb}": "nightly" for verb in ("show", "disable", "enable", "trigger")},
        "schedule delete": "nightly",
        **dict.fromkeys(["schedule sync", "schedule list", "config show", "config path"], ""),
    }

    outputs = {}
    for name, arguments in arguments_by_command.items():
        result = CliRunner().invoke(app, f"{name} {arguments}")
        assert result.exit_code == (1 if name == "wait" else 0), (name, result.output)
        outputs[name] = result.output

    assert late in outputs["list"]
    assert PASSWORD not in str(outputs)
    assert PASSWORD not in CliRunner().invoke(app, ["stats", url]).output  # without --url
    others = dict(commands_of(get_command(app))).keys() - outputs.keys()
    assert others == {"demo", "compact", "worker", "dashboard", "sweeper", "tail"}


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "text"),
    [("dashboard --port=0", "http://"), ("sweeper", "1 task ready"), ("tail --since=1h", "mail")],
)
def test_long_running_commands_work(command, text):
    task = connect().submit("mail")
    words = [sys.executable, "-m", "buquet", *command.split()]
    with subprocess.Popen(
        words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as run:
        line = next(line for line in run.stdout if text in line)
        if address := re.search(r"(http://127.0.0.1:\d+)\S*", line):
            browser = build_opener(HTTPCookieProcessor())
            browser.open(address[0], timeout=30).close()  # the link logs in
            with browser.open(f"{address[1]}/queue/tasks", timeout=30) as response:
                assert task.id in response.read().decode()
        run.terminate()

    assert run.returncode == 0
