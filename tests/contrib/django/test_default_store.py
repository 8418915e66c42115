"""A production site is refused the default file, which a deploy may delete."""

import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest
from django.core.management import CommandError, call_command
from django.db import connections, transaction
from django.test import override_settings

from buquet import ConfigurationError
from buquet.contrib.django import default_store, get_queue, queues
from buquet.contrib.django.worker import make_worker
from tests.contrib.django.project.settings import BACKEND
from tests.contrib.django.project.shop.tasks import add, thumbnail

REFUSAL = "No store is set"

USES = {
    "submit": lambda: thumbnail.submit(1),
    "submit in a transaction": lambda: transaction.atomic(thumbnail.submit)(1),
    "submit_many": lambda: thumbnail.submit_many([{"image_id": 1}]),
    "by name": lambda: get_queue().submit("job"),
    "enqueue": lambda: add.enqueue(1, 2),
    "schedule": lambda: get_queue().schedules.save("job", "job", every=3600),
    "worker": lambda: make_worker().run(burst=True),
}


@pytest.fixture
def production(tmp_path, monkeypatch):
    """A site in `tmp_path` that names no store, as if no test were running."""
    monkeypatch.delenv("BUQUET_URL", raising=False)
    monkeypatch.setattr(default_store, "is_test_run", lambda: False)
    monkeypatch.setattr(queues, "_is_forbidden_in_tests", lambda *_: False)
    with override_settings(BASE_DIR=tmp_path, TASKS={"default": {"BACKEND": BACKEND}}):
        yield


@pytest.mark.usefixtures("production")
@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_the_default_file_is_refused_if_debug_is_off(use, tmp_path):
    with pytest.raises(ConfigurationError, match=f"{REFUSAL}.*BUQUET_URL=sqlite:///{tmp_path}"):
        use()

    assert list(tmp_path.iterdir()) == []


@pytest.mark.usefixtures("production")
@pytest.mark.parametrize("reason", ["debug", "variable", "setting", "test"])
def test_the_same_file_is_accepted_in_development_or_if_it_is_named(reason, tmp_path, monkeypatch):
    options = {"path": tmp_path / "queue.db"} if reason == "setting" else {}
    if reason == "variable":
        monkeypatch.setenv("BUQUET_URL", f"sqlite:///{tmp_path}/queue.db")
    monkeypatch.setattr(default_store, "is_test_run", lambda: reason == "test")

    backends = {"default": {"BACKEND": BACKEND, "OPTIONS": options}}
    with override_settings(DEBUG=reason == "debug", TASKS=backends):
        thumbnail.submit(1)

    assert (tmp_path / "queue.db").exists()


@pytest.mark.usefixtures("production")
def test_the_default_file_is_accepted_only_beside_the_sites_own_database(tmp_path):
    (tmp_path / "link.db").symlink_to(tmp_path / "volume/site.db")

    with patch.dict(connections.settings["default"], NAME=tmp_path / "site.db"):
        thumbnail.submit(1)
    for name in ("volume/site.db", "link.db"):
        database = patch.dict(connections.settings["default"], NAME=tmp_path / name)
        with database, pytest.raises(ConfigurationError, match=REFUSAL):
            thumbnail.submit(1)


@pytest.mark.usefixtures("production")
def test_checks_pass_and_existing_tasks_can_be_inspected(capsys):
    with override_settings(DEBUG=True):
        task = thumbnail.submit(1)

    call_command("check")
    for command in (["list"], ["cancel", task.id], ["doctor"]):
        call_command("buquet", *command)

    assert f"warn\tstore\t{REFUSAL}" in capsys.readouterr().out
    assert get_queue().get(task.id).status == "cancelled"


@pytest.mark.usefixtures("production")
@pytest.mark.parametrize("has_file", [False, True])
@pytest.mark.parametrize(
    "command",
    [
        "buquet sweep",
        "buquet prune --older-than 7d",
        "buquet_sweep",
        "buquet_prune --older-than 7d",
    ],
)
def test_cron_jobs_fail_without_a_store(command, has_file, capsys):
    with override_settings(DEBUG=True):
        if has_file:
            thumbnail.submit(1)
        call_command(*command.split())

    with pytest.raises(CommandError) as refusal:
        call_command(*command.split())

    assert REFUSAL in str(refusal.value) + capsys.readouterr().err


@pytest.mark.usefixtures("production")
@pytest.mark.parametrize("command", ["list", "stats", "pause"])
def test_commands_fail_instead_of_finding_an_empty_default_file(command, tmp_path, capsys):
    with pytest.raises(CommandError):
        call_command("buquet", command)

    assert REFUSAL in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []
    call_command("buquet", command, "--url", f"sqlite:///{tmp_path}/named.db")


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        "django buquet worker --processes 1",
        "django buquet_worker",
        "buquet worker buquet.contrib.django.worker:worker",
        "buquet sweep buquet.contrib.django.worker:worker",
    ],
)
def test_worker_commands_refuse_the_default_file(tmp_path: Path, command: str) -> None:
    settings = f"BASE_DIR = {str(tmp_path)!r}\nINSTALLED_APPS = ['buquet.contrib.django', 'shop']"
    (tmp_path / "settings.py").write_text(settings)
    (tmp_path / "shop").mkdir()
    tasks = "from buquet.contrib.django import tasks\n@tasks.task\ndef greet(): ..."
    (tmp_path / "shop" / "tasks.py").write_text(tasks)

    done = subprocess.run(
        [sys.executable, "-m", *command.split()],
        cwd=tmp_path,
        env=os.environ | {"DJANGO_SETTINGS_MODULE": "settings", "BUQUET_URL": ""},
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )

    assert (bool(done.returncode), done.stderr.count(REFUSAL)) == (True, 1), done.stderr
    assert not (tmp_path / "queue.db").exists()
