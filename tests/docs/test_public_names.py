"""The names in the documents exist: methods, arguments, commands, environment variables."""

import inspect
import json
import re
import shlex
from collections.abc import Callable, Iterator
from configparser import ConfigParser
from pathlib import Path
from typing import Any

import pytest
import yaml
from botocore.configprovider import BOTOCORE_DEFAUT_SESSION_VARIABLES
from typer.main import get_command
from typer.testing import CliRunner

from buquet import (
    Queue,
    Registry,
    RescheduleError,
    RetryPolicy,
    Sweeper,
    Worker,
    connect,
)
from buquet.cli.app import app
from buquet.cli.settings import configurable_options
from buquet.client.query.selection import Filters
from buquet.client.sandbox import TEST_STORE_VARIABLE
from buquet.client.schedules.schedules import ScheduleOptions
from buquet.contrib.flask.loading import SITE_COMMAND_VARIABLE
from buquet.handlers.handler import HandlerOptions
from buquet.handlers.options import Deadline, SubmitOptions
from buquet.process.exporter import PROCESS_NUMBER_VARIABLE as METRICS
from buquet.process.lifeline import SOCKET_FD_ENV_VARIABLE as LIFELINE
from buquet.process.service import SYS_PATH_VARIABLE
from buquet.store.location import SITE_URL_VARIABLE, open_store
from buquet.store.memory import MemoryStore
from buquet.store.s3 import S3Store
from tests.cli.command_tree import commands_of
from tests.docs.attributes import ATTRIBUTES
from tests.docs.reading import DOCUMENTS, README, ROOT, blocks, blocks_under, languages, name_of


def keywords(function: Callable[..., object]) -> set[str]:
    """The names of its arguments."""
    return set(inspect.signature(function).parameters)


COMMANDS: dict[str, Any] = get_command(app).commands  # type: ignore[attr-defined]

SUBMIT = {"input", *SubmitOptions.__annotations__}
FILTERS = {"dry_run", "by", *Filters.__annotations__}
SCHEDULE = set(ScheduleOptions.__annotations__)
KEYWORDS = {
    "connect": keywords(connect) | keywords(open_store) | keywords(S3Store) | keywords(MemoryStore),
    "submit": SUBMIT,
    "submit_many": SUBMIT | {"batch_size"},
    "submit_stream": SUBMIT | {"batch_size"},
    "resubmit": SUBMIT,
    "using": SUBMIT,
    "replay": keywords(Queue.replay) | set(Deadline.__annotations__),
    "replay_many": FILTERS | set(Deadline.__annotations__),
    "resubmit_many": FILTERS - {"dry_run"} | SUBMIT | {"batch_size", "archive"},
    "archive_many": FILTERS,
    "cancel_many": FILTERS | {"reason"},
    "cancel": keywords(Queue.cancel),
    "wait": keywords(Queue.wait),
    "list": set(Filters.__annotations__),
    "pause": keywords(Queue.pause),
    "save": {"input"} | SCHEDULE,
    "periodic": keywords(Registry.periodic) | SCHEDULE,
    "Worker": keywords(Worker),
    "task": {*HandlerOptions.__annotations__, "takes_context"},  # the last is Django's
    "drain": keywords(Worker.drain),
    "run": keywords(Worker.run) | keywords(Sweeper.run),
    "stop": keywords(Worker.stop),
    "RetryPolicy": keywords(RetryPolicy),
    "RescheduleError": keywords(RescheduleError),
}
"""The arguments of the functions that the documents call by these names."""

ATTRIBUTE = re.compile(r"(?<![\w./-])(queue|worker|context|task)\.(\w+)")
CALL = re.compile(r"(?<!def )(?<!\w)(\w+)\(([^()`]*)\)")
KEYWORD = re.compile(r"\b(\w+)=(?!=)")
CODE = re.compile(r"`([^`\n]+)`")
COMMAND = re.compile(r"(?:^|\| |\S=\S+ |exec |CMD |bin/|xargs )buquet ([a-z][^|`\n]*)", re.M)
EXEC_FORM = re.compile(r"^CMD (\[.*\])$", re.MULTILINE)
MAKE = re.compile(r"^make ([a-z-]+)", re.MULTILINE)
VARIABLE = re.compile(r"\b(?:AWS|BUQUET)_[A-Z_]+\b")

DATED = ROOT / "CHANGELOG.md"
"""It also names what no longer exists."""

CURRENT = [path for path in DOCUMENTS if path != DATED]


def ours(path: Path) -> str:
    """The part of a document about buquet: in tables of migrating.md, the second column."""
    text = path.read_text("utf-8")
    if path.name == "celery.md":  # its `task` is Celery's decorator
        return text.replace("@app.task(", "(")
    if path.name != "migrating.md":
        return text
    return re.sub(r"^\| .*? \| ", "| ", text, flags=re.MULTILINE)


def code(path: Path) -> str:
    """The code in a document: each piece between backticks on its own line, then all blocks."""
    text = ours(path)
    fenced = re.findall(r"^```\w*\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    lines = "\n".join([*CODE.findall(text), *fenced])
    return EXEC_FORM.sub(lambda cmd: f"CMD {shlex.join(json.loads(cmd[1]))}", lines)


@pytest.mark.parametrize("path", CURRENT, ids=name_of)
def test_attributes_that_are_named_exist(path: Path) -> None:
    named = ATTRIBUTE.findall(code(path))

    assert [f"{what}.{name}" for what, name in named if name not in ATTRIBUTES[what]] == []


@pytest.mark.parametrize("path", CURRENT, ids=name_of)
def test_arguments_that_are_named_exist(path: Path) -> None:
    named = [
        (function, keyword)
        for function, arguments in CALL.findall(code(path))
        for keyword in KEYWORD.findall(arguments)
        if function in KEYWORDS
    ]

    assert [each for each in named if each[1] not in KEYWORDS[each[0]]] == []


def commands(path: Path) -> Iterator[list[str]]:
    """The command lines in a document that call buquet, as lists of words."""
    for line in COMMAND.findall(code(path).replace("\\\n", " ")):
        words = shlex.split(line.partition("…")[0], comments=True)
        yield [word for word in words if word not in (">/dev/null", "-")]


def unknown(words: list[str]) -> str | None:
    """The first word of a command line that buquet does not know, or None."""
    command = COMMANDS.get(words[0])
    if hasattr(command, "commands") and words[1:]:  # a group, such as `schedule`
        words = words[1:]
        command = command.commands.get(words[0])
    if command is None:
        return words[0]
    known = {name for each in command.params for name in (*each.opts, *each.secondary_opts)}
    asked = [word.partition("=")[0] for word in words[1:] if word.startswith("-")]
    return next((word for word in asked if word not in known), None)


@pytest.mark.parametrize("path", CURRENT, ids=name_of)
def test_commands_and_options_that_are_named_exist(path: Path) -> None:
    assert [words for words in commands(path) if unknown(words)] == []


@pytest.mark.parametrize("path", CURRENT, ids=name_of)
def test_make_targets_that_are_named_exist(path: Path) -> None:
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text("utf-8"), re.MULTILINE)

    assert set(MAKE.findall(code(path))) <= set(targets)


@pytest.mark.parametrize("path", CURRENT, ids=name_of)
def test_settings_for_other_programs_can_be_read_by_them(path: Path) -> None:
    for text in blocks(path, "ini"):
        ConfigParser().read_string(text)
    for text in blocks(path, "json"):
        json.loads(text)
    for text in blocks(path, "yaml"):
        yaml.safe_load(text)


def test_the_worker_for_kubernetes_has_time_to_end_and_a_probe_for_its_file() -> None:
    (text,) = blocks_under(ROOT / "docs" / "platforms.md", "Kubernetes", "yaml")
    pod = yaml.safe_load(text)["spec"]["template"]["spec"]
    (container,) = pod["containers"]

    program, command, *words = container["command"]
    with COMMANDS[command].make_context(command, words) as context:
        options = context.params

    assert program == "buquet"
    assert pod["terminationGracePeriodSeconds"] > options["grace"].total_seconds()
    assert str(options["health_file"]) in container["livenessProbe"]["exec"]["command"][-1]


def test_the_worker_for_systemd_has_time_to_end() -> None:
    (text,) = blocks(ROOT / "docs" / "deploy.md", "ini")
    unit = ConfigParser()
    unit.read_string(text)

    command, *words = shlex.split(unit["Service"]["ExecStart"].partition(" manage.py buquet ")[2])
    with COMMANDS[command].make_context(command, words) as context:
        options = context.params

    assert unit.getint("Service", "TimeoutStopSec") > options["grace"].total_seconds()


@pytest.mark.parametrize("path", CURRENT, ids=name_of)
def test_configuration_files_that_are_shown_can_be_used(
    path: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for text in blocks(path, "toml"):
        if "buquet.stores" in text:  # a plug-in's package, which has its own test
            continue
        (tmp_path / "pyproject.toml").write_text(text)

        assert CliRunner().invoke(app, ["config", "path"]).exit_code == 0


@pytest.mark.parametrize("path", DOCUMENTS, ids=name_of)
def test_code_blocks_use_only_known_languages(path: Path) -> None:
    shown = {"", "sh", "text", "mermaid"}
    read = {"python", "ini", "json", "yaml", "toml", "dockerfile", "layers", "worker", "promql"}
    read |= {"sql"} if path.name == "postgres.md" else set()
    is_played = (
        path.name in ("tutorial.md", "s3.md", "troubleshooting.md", "cli.md") or path == README
    )
    played = {"console"} if is_played else set()

    assert languages(path) <= shown | read | played


def variables_of_options() -> Iterator[str]:
    """The variables that give defaults to options."""
    for path, command in [("", get_command(app)), *commands_of(get_command(app))]:
        for name in configurable_options(command):
            yield re.sub("[ -]", "_", f"buquet {path} {name}".replace("  ", " ")).upper()


def test_environment_variables_that_are_named_are_read() -> None:
    code = [path.read_text("utf-8") for path in (ROOT / "buquet").rglob("*.py")]
    text = "\n".join([*map(ours, CURRENT), *code])
    read = set(re.findall(r"environ(?:\.get\(|\[)\s*\"(BUQUET_\w+)\"", "\n".join(code)))
    read |= {"BUQUET_PROFILE", *variables_of_options()}
    read |= set(re.findall(r'getattr\(settings, "(BUQUET_\w+)"', "\n".join(code)))
    of_boto3 = {"AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"}
    of_boto3.add("AWS_SESSION_TOKEN")
    for _, variables, *_ in BOTOCORE_DEFAUT_SESSION_VARIABLES.values():
        of_boto3.update([variables] if isinstance(variables, str) else variables or ())

    options = {*inspect.signature(connect).parameters, *inspect.signature(open_store).parameters}
    of_flask = {f"BUQUET_{name.upper()}" for name in options}

    assert set(VARIABLE.findall(text)) - read - of_boto3 - of_flask == {
        LIFELINE,
        METRICS,
        SITE_COMMAND_VARIABLE,
        SITE_URL_VARIABLE,
        SYS_PATH_VARIABLE,
        TEST_STORE_VARIABLE,
    }
