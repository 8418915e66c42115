import re
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from buquet import Queue
from buquet.cli import commands
from buquet.cli.app import app
from tests.cli.command_tree import commands_of

Cli = Callable[..., Any]
ALL = dict(commands_of(get_command(app)))
DOCS = Path(__file__).parents[2] / "docs" / "cli.md"


COMMANDS = [
    path
    for path in commands.FUNCTION_PATH_BY_COMMAND
    if path.split()[0] not in commands.HELP_BY_GROUP
]


def configurable_options(command: str) -> set[str]:
    found = ALL[command].params
    return {name for each in found for name in each.opts if name.startswith("--")}


@pytest.mark.parametrize("command", COMMANDS)
def test_command_is_documented_and_its_help_has_no_python_notation(cli: Cli, command: str) -> None:
    result = cli(command, "--help")

    assert result.exit_code == 0
    assert len(result.stdout.splitlines()) > 3
    assert [each for each in ("{", "}", " <", "list[") if each in result.stdout] == []
    assert f"\n## buquet {command}\n" in DOCS.read_text()


@pytest.mark.parametrize("command", COMMANDS)
def test_every_option_of_a_command_is_in_the_docs(command: str) -> None:
    def section(title: str) -> str:
        return DOCS.read_text().partition(f"\n## {title}\n")[2].partition("\n## ")[0]

    text = section(f"buquet {command}")
    if "(#selecting-tasks)" in text:
        text += section("Selecting tasks")
    common = {"--url", "--json", "--quiet", "--debug", "--help"}

    assert {each for each in configurable_options(command) - common if each not in text} == set()


def test_help_names_each_command_with_a_whole_sentence(cli: Cli) -> None:
    shown = cli("--help").stdout

    sections = shown[shown.index("Run tasks:") :]
    names = re.findall(r"^  ([a-z-]+) .*\w\.$", sections, re.MULTILINE)
    assert sorted(names) == sorted([*COMMANDS, *commands.HELP_BY_GROUP])
    assert shown.startswith("Usage: buquet ")
    assert cli().stdout == shown


def test_the_help_of_worker_names_the_defaults_of_its_settings(cli: Cli) -> None:
    shown = " ".join(cli("worker", "--help").stdout.split())

    for default in ("8", "30s", "1m", "automatic", "5s"):
        assert f"[default: {default}]" in shown


@pytest.mark.parametrize("name", ALL)
def test_help_has_an_example_that_can_be_typed(
    cli: Cli, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "jobs.jsonl").touch()
    words = name.split()

    shown = cli(*words, "--help").stdout

    (example,) = re.findall(r"^  Example: buquet (.*)$", shown, re.MULTILINE)
    typed = shlex.split(example)
    assert typed[: len(words)] == words
    with ALL[name].make_context(name, typed[len(words) :]) as context:
        assert context.params


@pytest.mark.parametrize("flag", ["--version", "-V"])
def test_the_version_has_a_short_flag_too(cli: Cli, flag: str) -> None:
    assert cli(flag).stdout.startswith("buquet 0.")


def test_quiet_suppresses_notes_but_not_errors(cli: Cli, queue: Queue) -> None:
    queue.store.put("x", b"")  # so that there is a file
    for quiet in (("list", "-q"), ("--quiet", "list")):
        assert cli(*quiet).output == ""
    assert cli("list").stderr.endswith("There are no tasks.\n")
    assert cli("status", "ffff", "-q").stderr.startswith("buquet: There is no task")


def test_a_quiet_worker_logs_no_more_than_warnings(
    command: Cli, queue: Queue, worker_module: str, caplog: pytest.LogCaptureFixture
) -> None:
    queue.submit("mail", delay=3600)  # a burst warns if it has to create the file

    result = command("worker", worker_module, "--burst", "--quiet")

    assert (result.exit_code, result.stderr, caplog.text) == (0, "", "")


@pytest.mark.long
@pytest.mark.parametrize(
    ("typed", "offered"),
    [("schedule en", {"enable"})],
)
def test_bash_zsh_and_fish_complete_commands_and_options(
    command: Cli, typed: str, offered: set[str]
) -> None:
    line = f"buquet {typed}"
    words = {"COMP_WORDS": line, "COMP_CWORD": str(typed.count(" ") + 1)}
    more = {"_TYPER_COMPLETE_ARGS": line, "_TYPER_COMPLETE_FISH_ACTION": "get-args"}

    bash, zsh, fish = (
        command(env=words | more | {"_BUQUET_COMPLETE": f"complete_{shell}"}).stdout
        for shell in ("bash", "zsh", "fish")
    )

    assert set(bash.split()) == offered
    assert {line.split("\t")[0] for line in fish.splitlines()} == offered
    assert all(f'"{each}"' in zsh for each in offered)


@pytest.mark.parametrize("command", COMMANDS)
def test_invalid_option_value_gets_a_buquet_error_message(cli: Cli, command: str) -> None:
    found = ALL[command].params
    checked = {"N", "DURATION", "TIME", "STATUS", "text|json"}
    for option in (each.opts[0] for each in found if each.metavar in checked):
        told = cli(command, option, "much").stderr

        assert told.startswith(f"buquet: Invalid value for '{option}'")
        assert ": 'much' is " in told
