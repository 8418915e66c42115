"""Under `call_command`, a command is a guest in its process."""

import json
import logging
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from io import StringIO
from threading import Barrier

import pytest
from django.core.management import CommandError, ManagementUtility, call_command
from django.core.management.base import OutputWrapper
from django.test import override_settings

from buquet.contrib.django import get_queue
from buquet.process.caller import Caller
from buquet.store import MemoryStore
from tests.contrib.django.project.settings import BACKEND
from tests.contrib.django.project.shop.tasks import thumbnail


@pytest.fixture(autouse=True)
def queue(clock):
    options = {"url": "memory:", "clock": clock}
    with override_settings(TASKS={"default": {"BACKEND": BACKEND, "OPTIONS": options}}):
        yield get_queue()


def run(*arguments):
    stdout, stderr = StringIO(), StringIO()
    call_command("buquet", *arguments, stdout=stdout, stderr=stderr)
    return stdout.getvalue(), stderr.getvalue()


@pytest.mark.parametrize("command", ["sweep", "prune --older-than 7d"])
def test_the_empty_queue_of_a_test_gets_no_warning(command):
    _, stderr = run(*command.split())

    assert "warning" not in stderr


def process_state():
    loggers = map(logging.getLogger, (None, "buquet", "django", "botocore", "urllib3"))
    return {
        "logging": [(each.level, each.propagate, [*each.handlers]) for each in loggers],
        "streams": [(each, each.errors) for each in (sys.stdout, sys.stderr)],
        "descriptor of stdout": os.fstat(1).st_ino,
        "signals": [signal.getsignal(each) for each in (signal.SIGINT, signal.SIGTERM)],
        "excepthook": sys.excepthook,
        "path": [*sys.path],
        "environment": dict(os.environ),
    }


@pytest.mark.parametrize(
    "command",
    [
        "sweep --json --debug",
        "sweep buquet.contrib.django.worker:worker",
        "schedule sync --json",
        "cancel --status pending",
        "prune --older-than 7d",
    ],
)
def test_command_leaves_its_process_alone(command, tmp_path, monkeypatch):
    (tmp_path / "buquet.toml").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("buquet.cli.session._refuse_memory_url", lambda _: None)
    thumbnail.submit(7)
    states = []
    list_keys = MemoryStore.list

    def note_state(*arguments, **options):
        states.append(process_state())
        return list_keys(*arguments, **options)

    monkeypatch.setattr(MemoryStore, "list", note_state)
    before = process_state()

    run(*command.split())

    assert states
    for state in (*states, process_state()):
        assert state == before


def test_commands_in_several_threads_keep_their_output_apart(queue, monkeypatch, capsys):
    tasks = [thumbnail.submit(number) for number in range(2)]
    before = process_state()
    both_are_running = Barrier(2, timeout=30)
    monkeypatch.setattr(
        "buquet.cli.session.warn_if_store_has_no_queue", lambda _: both_are_running.wait()
    )

    with ThreadPoolExecutor(2) as threads:
        outputs = list(threads.map(lambda task: run("cancel", task.id, "--json"), tasks))

    for task, other, (stdout, _) in zip(tasks, reversed(tasks), outputs, strict=True):
        assert task.id in stdout
        assert other.id not in stdout
    assert process_state() == before
    assert capsys.readouterr() == ("", "")


def test_help_and_errors_go_to_the_given_streams(capsys):
    stderr = StringIO()

    help_text, _ = run("list", "--help")
    with pytest.raises(CommandError, match="'late'") as error:
        call_command("buquet", "list", "--status", "late", stderr=stderr)

    assert help_text.startswith("Usage:")
    assert "'late'" in stderr.getvalue()
    assert error.value.returncode == 2
    assert capsys.readouterr() == ("", "")


def test_another_command_can_pass_its_own_stdout():
    thumbnail.submit(7)
    output = StringIO()

    call_command("buquet", "list", stdout=OutputWrapper(output))

    assert output.getvalue() == run("list")[0]


def test_prune_refuses_an_empty_list_of_statuses(queue):
    queue.cancel(thumbnail.submit(7).id)
    queue.store.clock.advance(days=8)

    with pytest.raises(CommandError, match="--status"):
        call_command("buquet_prune", older_than="7d", status=[])

    assert len(json.loads(run("list", "--json")[0])) == 1


def test_alias_leaves_logging_to_the_site_on_the_command_line_too(monkeypatch):
    """Otherwise cron would mail the INFO lines of hooks, and the site's log would lose ours."""
    monkeypatch.setattr("buquet.process.caller._PROCESS", Caller())
    monkeypatch.setattr(logging.getLogger("buquet"), "level", logging.NOTSET)
    before = process_state()["logging"]

    with pytest.raises(SystemExit) as end:
        ManagementUtility(["manage.py", "buquet_sweep", "--skip-checks"]).execute()

    assert not end.value.code
    assert process_state()["logging"][:2] == before[:2]
