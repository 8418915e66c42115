"""Schedules that their app no longer declares."""

import json
import sys
from datetime import timedelta

import pytest

from buquet import Registry
from buquet.core import removals


@pytest.fixture
def deploy(command, tmp_path, monkeypatch):
    """Write an app with a periodic function for each name, and sync its schedules."""
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def deploy(names, *options, module="shop", folder="."):
        source = "import buquet\ntasks = buquet.Registry()\n"
        for name in names:
            source += f"tasks.periodic('@daily')(tasks.task('{name}')(lambda: None))\n"
        source += "worker = buquet.Worker(buquet.connect(), tasks)\nworker.task('x')(print)"
        (tmp_path / folder).mkdir(exist_ok=True)
        (tmp_path / folder / f"{module}.py").write_text(source)
        monkeypatch.chdir(tmp_path / folder)
        monkeypatch.syspath_prepend(tmp_path / folder)
        sys.modules.pop(module, None)
        result = command("schedule", "sync", f"{module}:worker", *options)
        assert result.exit_code == 0, result.stderr
        return result

    return deploy


def names(queue):
    return "".join(schedule.name for schedule in queue.schedules)


@pytest.mark.long
@pytest.mark.parametrize("after", ["b", ""], ids=["renamed", "removed"])
def test_an_orphan_is_named_and_only_it_is_pruned(deploy, command, queue, caplog, after):
    deploy("a")
    deploy("o", module="blog")
    deploy("p", folder="elsewhere")
    queue.schedules.save("m", "a", cron="@daily")

    deploy(after)

    assert "no longer declared: a." in caplog.text
    assert "no longer declared: a." in command("doctor").stdout
    assert names(queue) == f"a{after}mop"
    assert "a: deleted" in deploy(after, "--prune").stderr
    assert names(queue) == f"{after}mop"
    assert "no longer declared" not in command("doctor").stdout


def test_schedule_list_says_that_a_schedule_was_removed(deploy, command, queue, monkeypatch):
    monkeypatch.setattr(removals, "GRACE", timedelta(0))
    deploy("ab")
    deploy("b")

    for _ in range(2):
        sys.modules["shop"].worker.run(burst=True)

    assert "a\t@daily\tremoved\t" in command("schedule", "list").stdout
    listed = json.loads(command("schedule", "list", "--json").stdout)
    assert [each["is_removed"] for each in listed] == [True, False]


def test_an_app_is_recognised_in_the_folder_of_its_next_release(deploy, queue):
    deploy("ab", folder="1")

    deploy("b", "--prune", folder="2")

    assert names(queue) == "b"


def test_a_schedule_that_was_taken_over_stays(deploy, queue):
    deploy("abc")
    deploy("a", module="blog")
    queue.schedules.save("b", "b", cron="@daily")

    deploy("", "--prune")

    assert names(queue) == "ab"


def test_a_schedule_without_an_owner_belongs_to_the_app_of_its_task(deploy, queue):
    old = Registry()
    for name, task_type in ("ya", "zo"):
        old.periodic("@daily", name=name)(old.task(task_type)(lambda: None))
        queue.schedules.declare(old.schedules[name])

    deploy("a", "--prune")

    assert names(queue) == "az"


def test_a_schedule_that_left_the_configuration_file_is_pruned(command, queue, tmp_path):
    queue.schedules.save("m", "t", cron="@daily")
    for name in ("a", "b", ""):
        text = f'[schedules.{name}]\ntype = "t"\ncron = "@daily"' if name else ""
        (tmp_path / "buquet.toml").write_text(text)

        command("schedule", "sync", "--prune")

        assert names(queue) == f"{name}m"
