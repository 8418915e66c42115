import json
from collections.abc import Callable
from contextlib import chdir
from pathlib import Path
from typing import Any

import pytest

from buquet import connect
from tests.cli.terminal import on_terminal, without_colours

Cli = Callable[..., Any]

FILE = """
[tool.buquet]
url = "sqlite:///shop.db"
app = "jobs:worker"

[tool.buquet.worker]
threads = 3
burst = true
types = ["good", "bad"]

[tool.buquet.profiles.production]
url = "sqlite:///production.db"
worker.threads = 32
"""


@pytest.fixture
def configured(tmp_path: Path, environment: dict[str, str]) -> Path:
    """A project with a configuration file, and nothing in the environment."""
    del environment["BUQUET_URL"]
    path = tmp_path / "pyproject.toml"
    path.write_text(FILE)
    return path


def shown(command: Cli, *args: str, **more: Any) -> dict[str, Any]:
    """Return the settings by name, each with where it comes from."""
    rows = json.loads(command(*args, "config", "show", "--json", **more).stdout)
    return {row["name"]: (row["value"], Path(row["from"]).name) for row in rows}


@pytest.mark.long
def test_flags_override_environment_which_overrides_config_file(
    command: Cli, configured: Path
) -> None:
    env = {"BUQUET_URL": "sqlite:///variable.db"}

    assert shown(command)["url"] == ("sqlite:///shop.db", "pyproject.toml: url")
    assert shown(command, env=env)["url"] == ("sqlite:///variable.db", "BUQUET_URL")
    flag = shown(command, "--url", "sqlite:///flag.db", env=env)["url"]
    assert flag == ("sqlite:///flag.db", "the command line")


@pytest.mark.long
def test_each_option_can_be_set_in_the_environment(command: Cli, configured: Path) -> None:
    found = shown(command, env={"BUQUET_WORKER_THREADS": "9", "BUQUET_LIST_FORMAT": "jsonl"})

    assert found["worker.threads"] == ("9", "BUQUET_WORKER_THREADS")
    assert found["list.format"] == ("jsonl", "BUQUET_LIST_FORMAT")


@pytest.mark.long
def test_profile_overrides_base_settings(command: Cli, configured: Path) -> None:
    by_flag = shown(command, "--profile", "production")
    by_variable = shown(command, env={"BUQUET_PROFILE": "production"})

    assert by_flag == by_variable
    assert by_flag["worker.threads"] == ("32", "pyproject.toml: profiles.production.worker.threads")
    assert by_flag["worker.burst"] == (True, "pyproject.toml: worker.burst")


def test_a_worker_needs_no_argument_and_takes_its_options_from_the_file(
    command: Cli, configured: Path, worker_module: str, caplog: pytest.LogCaptureFixture
) -> None:
    task_id = command("submit", "-t", "good").stdout.strip()

    result = command("worker")

    assert result.exit_code == 0
    assert "Serving good, bad from sqlite:///" in caplog.text
    assert "with 3 threads" in caplog.text
    with connect(f"sqlite:///{configured.parent / 'shop.db'}") as queue:
        assert queue.get(task_id).status == "completed"


def test_a_worker_is_found_from_any_folder_below_that_of_the_file(
    command: Cli, configured: Path, worker_module: str, caplog: pytest.LogCaptureFixture
) -> None:
    folder = configured.parent / "docs"
    folder.mkdir()

    with chdir(folder):
        command("worker")

    assert "Serving good, bad from sqlite:///" in caplog.text


@pytest.mark.long
def test_the_processes_of_a_worker_have_its_profile(
    process: Cli, configured: Path, worker_module: str
) -> None:
    result = process("--profile", "production", "worker", "--processes", "1")

    assert result.returncode == 0
    assert "production.db with 32 threads" in result.stderr


def test_queue_path_is_relative_to_config_file(
    environment: dict[str, str], configured: Path, command: Cli
) -> None:
    folder = configured.parent / "src"
    folder.mkdir()
    command("submit", "-t", "a")

    assert " a" in without_colours(on_terminal(environment, "list", folder=folder))
    assert list(folder.iterdir()) == []


@pytest.mark.long
def test_configured_list_limit_does_not_apply_to_all_or_ids(command: Cli, configured: Path) -> None:
    configured.write_text(FILE + "[tool.buquet.list]\nlimit = 1\n")
    ids = {command("submit", "-t", "a").stdout.strip() for _ in range(2)}

    def listed(*args: str) -> set[str]:
        return {task["id"] for task in json.loads(command("list", "--json", *args).stdout)}

    assert len(listed()) == 1
    assert listed("--all") == listed(*ids) == ids


@pytest.mark.long
def test_all_config_errors_are_reported_together_with_locations(
    command: Cli, configured: Path
) -> None:
    configured.with_name("buquet.toml").write_text(
        'ulr = "x"\n'
        'worker = {threads = "many", burst = "yes", treads = 3}\n'
        "list = 3\n"
        'profiles = {production = {url = {}, schedule.add.ttl = "soon"}}\n'
    )

    result = command("list")

    lines = [line.partition("buquet.toml: ")[2] for line in result.stderr.splitlines()]
    assert (result.exit_code, result.stdout) == (2, "")
    assert lines[0] == "ulr: Unknown setting. Did you mean 'url'?"
    assert [line.partition(":")[0] for line in lines] == [
        "ulr",
        "worker.threads",
        "worker.burst",
        "worker.treads",
        "list",
        "profiles.production.url",
        "profiles.production.schedule.add.ttl",
    ]
    assert command("worker", "--help").exit_code == 0


def test_schedules_of_the_file_are_saved_by_sync(command: Cli, configured: Path) -> None:
    configured.with_name("buquet.toml").write_text(
        'url = "sqlite:///shop.db"\n'
        "[schedules.nightly]\n"
        'type = "report"\ncron = "0 3 * * *"\ntimezone = "Europe/Berlin"\nttl = "next"\n'
        'input = {region = "eu"}\n'
        "[schedules.ping]\n"
        'type = "ping"\nevery = "10m"\ntimeout = 5\nstarts-at = 2026-01-01T00:00:00Z\n'
    )

    nightly, ping = json.loads(command("schedule", "sync", "--json").stdout)

    assert (nightly["name"], nightly["task_type"]) == ("nightly", "report")
    assert (nightly["cron"], nightly["timezone"]) == ("0 3 * * *", "Europe/Berlin")
    assert (nightly["input"], nightly["expires_at_next"]) == ({"region": "eu"}, True)
    assert (ping["every_seconds"], ping["timeout_seconds"]) == (600, 5)
    assert ping["starts_at"] == "2026-01-01T00:00:00.000000Z"
    with connect(f"sqlite:///{configured.parent / 'shop.db'}") as queue:
        assert [each.name for each in queue.schedules] == ["nightly", "ping"]


def test_sync_saves_schedules_of_the_file_beside_those_of_the_code(
    command: Cli, configured: Path, worker_module: str
) -> None:
    text = '[tool.buquet.schedules.nightly]\ntype = "good"\ncron = "@daily"\n'
    configured.write_text(FILE + text)

    assert command("schedule", "sync").stdout.startswith("nightly\t@daily\t")


def test_all_schedule_errors_are_reported_together(command: Cli, configured: Path) -> None:
    configured.with_name("buquet.toml").write_text(
        "[schedules]\n"
        'a = {type = "t", cron = "0 25 * * *"}\n'
        'b = {type = "t", every = "soon", corn = "@daily"}\n'
        'c = {cron = "@daily"}\n'
        "d = 3\n"
        'e = {type = "t", cron = "@daily", input = {at = 2026-01-01}}\n'
        'f = {type = "t", cron = "@daily", url = "x"}\n'
        '"g/h" = {type = "t", cron = "@daily"}\n'
        'i = {type = "t"}\n'
    )

    result = command("list")

    lines = [line.partition("buquet.toml: schedules.")[2] for line in result.stderr.splitlines()]
    assert result.exit_code == 2
    assert [line.partition(":")[0] for line in lines] == [
        *("a", "b.every", "b.corn", "c", "d", "e", "f.url", "g/h", "i")
    ]


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("url =", "can't be read: "),
        ("[tool]\n", "Unknown profile 'x'."),
        ("tool = 1", "Unknown profile 'x'."),
        ("tool.buquet = 1", "tool.buquet: Make it a table."),
    ],
)
def test_a_file_or_a_profile_that_can_not_be_used_is_refused(
    command: Cli, configured: Path, text: str, told: str
) -> None:
    configured.write_text(text)

    result = command("--profile", "x", "list")

    assert result.exit_code == 2
    assert told in result.stderr
    assert len(result.stderr.splitlines()) == 1


def test_a_file_may_begin_with_a_byte_order_mark(command: Cli, configured: Path) -> None:
    configured.write_text(FILE, "utf-8-sig")

    assert shown(command)["url"] == ("sqlite:///shop.db", "pyproject.toml: url")


def test_config_path_prints_the_active_config_file(command: Cli, configured: Path) -> None:
    first = command("config", "path")
    configured.write_text("[project]\nname = 'shop'\n")
    second = command("config", "path")

    assert (first.exit_code, first.stdout) == (0, f"{configured}\n")
    assert (second.exit_code, second.stdout) == (1, "")


def test_without_a_worker_the_error_says_what_to_give(cli: Cli) -> None:
    result = cli("worker")

    assert result.exit_code == 2
    assert "app.tasks:worker, or set app" in result.stderr


@pytest.mark.long
def test_settings_fit_a_terminal(environment: dict[str, str], configured: Path) -> None:
    asked = ("config", "show")
    lines = without_colours(on_terminal(environment, *asked, folder=configured.parent)).splitlines()

    assert lines[0].split() == ["SETTING", "VALUE", "FROM"]
    assert max(map(len, lines)) <= 80
