import io
import os
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, TextIO

import pytest

from buquet import Queue
from buquet.errors import BuquetError
from tests.cli.terminal import run_with
from tests.store.shut_out import shut_out
from tests.support.s3_servers import free_ports

Cli = Callable[..., Any]

# Where there is no /dev/full, a file that is open only for reading refuses writes, too.
FULL, MODE, WHY = (
    ("/dev/full", os.O_WRONLY, "No space left on device")
    if Path("/dev/full").exists()
    else (os.devnull, os.O_RDONLY, "Bad file descriptor")
)


@contextmanager
def full_file() -> Iterator[TextIO]:
    """A file that refuses every write."""
    file = os.fdopen(os.open(FULL, MODE), "w")
    try:
        yield file
    finally:
        with suppress(OSError):  # closing writes the buffer
            file.close()


@pytest.fixture
def with_full_stdout(environment: dict[str, str]) -> Cli:
    """Run a command whose stdout is full; return its exit code and stderr."""

    def run(line: str) -> tuple[int, str]:
        stderr = io.StringIO()
        with full_file() as stdout:
            code = run_with(environment, *line.split(), stdout=stdout, stderr=stderr)
        return code, stderr.getvalue()

    return run


NOBODY = "00000000-0000-0000-0000-000000000000"


@pytest.mark.parametrize("command", ["status", "history", "cancel", "replay", "archive"])
def test_an_unknown_task_is_not_found(cli: Cli, queue: Queue, command: str) -> None:
    queue.submit("a")

    for task_id in (NOBODY, "c0ffee", "not an id"):
        result = cli(command, task_id)

        assert result.exit_code == 3
        assert result.stdout == ""
        assert len(result.stderr.splitlines()) == 1


@pytest.mark.parametrize("command", ["replay", "resubmit", "archive"])
def test_action_not_allowed_by_task_status_exits_with_4(
    cli: Cli, queue: Queue, command: str
) -> None:
    task = queue.submit("a")

    result = cli(command, task.id)

    assert result.exit_code == 4
    assert result.stderr.startswith(f"buquet: Task '{task.id}' is pending, so it cannot be ")


def test_an_expired_task_can_not_be_cancelled(cli: Cli, queue: Queue) -> None:
    task = queue.submit("a")
    queue.mark_expired(task.id)

    assert cli("cancel", task.id).exit_code == 4


@pytest.mark.parametrize(
    ("url", "code"),
    [
        ("", 2),
        ("nonsense", 2),
        ("sqlite://queue.db", 2),
        ("sqlite:////no/such/folder/queue.db", 5),
    ],
)
def test_a_store_that_can_not_be_used_is_reported_in_one_line(
    command: Cli, url: str, code: int
) -> None:
    result = command("list", env={"BUQUET_URL": url})

    assert result.exit_code == code
    assert result.stdout == ""
    assert result.stderr.startswith("buquet: ")
    assert len(result.stderr.splitlines()) == 1


def test_a_path_that_is_too_long_for_the_system_is_reported_in_one_line(cli: Cli) -> None:
    result = cli("list", "--url", f"sqlite:///{'folder/' * 1000}queue.db")

    assert result.exit_code == 5
    assert result.stderr.startswith("buquet: There is no directory ")
    assert len(result.stderr.splitlines()) == 1


def test_inaccessible_file_is_not_treated_as_new(cli: Cli, queue: Queue, tmp_path: Path) -> None:
    with shut_out(tmp_path / "theirs") as path:
        result = cli("list", "--url", f"sqlite:///{path}")

    assert result.exit_code == 5
    assert result.stderr.startswith(f"buquet: {str(path)!r} can't be opened: ")
    assert len(result.stderr.splitlines()) == 1


@pytest.mark.long
def test_a_command_runs_in_a_folder_that_this_user_may_not_see(
    cli: Cli, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That is where `sudo -u app buquet …` starts if root types it at home."""
    with shut_out(tmp_path / "theirs") as folder, monkeypatch.context() as patch:
        patch.setattr(Path, "cwd", lambda: folder)  # only root could change to it
        result = cli("config", "show")

    assert result.exit_code == 0, result.stderr
    assert url in result.stdout


def test_a_file_that_is_no_queue_is_unsuitable(command: Cli, tmp_path: Path) -> None:
    (tmp_path / "notes.txt").write_text("these are notes, and no database\n" * 100)

    result = command("list", "--url", "sqlite:///notes.txt")

    assert result.exit_code == 5
    assert len(result.stderr.splitlines()) == 1


@pytest.mark.long
def test_a_server_that_is_not_there_is_unreachable(process: Cli) -> None:
    (port,) = free_ports(1)

    result = process(
        "list", "--url", "s3://bucket", env={"BUQUET_ENDPOINT_URL": f"http://127.0.0.1:{port}"}
    )

    assert result.returncode == 5
    assert len(result.stderr.splitlines()) == 1


def test_debug_shows_where_an_error_comes_from(command: Cli) -> None:
    result = command("status", NOBODY, "--debug")

    assert result.exit_code == 3
    assert "Traceback" in result.stderr
    assert result.stderr.splitlines()[-1].startswith("buquet: There is no task")


def test_unknown_command_is_a_usage_error(cli: Cli) -> None:
    result = cli("overtake")

    assert result.exit_code == 2
    assert result.stderr == "buquet: No such command 'overtake'. See 'buquet --help'.\n"


def test_a_likely_command_is_suggested(cli: Cli) -> None:
    told = cli("lst").stderr

    assert told == "buquet: No such command 'lst'. Did you mean 'list'? See 'buquet --help'.\n"


@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("status nonsense", 3),
        ("cancel {expired}", 4),
        ("cancel nonsense {expired}", 1),
        ("list --limit many", 2),
        ("list --url nonsense", 2),
        ("list --url sqlite:////no/such/folder/queue.db", 5),
        ("submit -t a --ttl 0", 0),
        ("worker nowhere:worker", 2),
        ("sweep", 0),
    ],
)
def test_an_exit_code_does_not_depend_on_stderr(
    environment: dict[str, str], queue: Queue, line: str, code: int
) -> None:
    expired = queue.submit("a")
    queue.mark_expired(expired.id)
    args = line.format(expired=expired.id).split()

    with full_file() as full:
        assert run_with(environment, *args, stdout=io.StringIO(), stderr=full) == code
    assert run_with(environment, *args, stdout=io.StringIO(), stderr=None) == code


@pytest.mark.parametrize(
    ("line", "full", "code", "lines"),
    [
        pytest.param("list --limit many", "stderr", 2, 0, marks=pytest.mark.long),
        ("list", "stdout", 1, 1),
        pytest.param("submit -t a", "stdout", 1, 1, marks=pytest.mark.long),
    ],
)
def test_python_adds_no_error_of_its_own_when_it_flushes_a_full_stream_at_exit(
    process: Cli, queue: Queue, line: str, full: str, code: int, lines: int
) -> None:
    queue.submit("a")

    with full_file() as file:
        result = process(*line.split(), env={"PYTHONUNBUFFERED": ""}, **{full: file})

    assert (result.returncode, len((result.stderr or "").splitlines())) == (code, lines)


def test_a_task_whose_id_can_not_be_printed_is_named_on_stderr(
    with_full_stdout: Cli, queue: Queue
) -> None:
    code, told = with_full_stdout("submit -t a")

    (task,) = queue.list()
    assert code == 1
    assert told == f"buquet: Can't write to stdout ({WHY}), but 1 task was stored: {task.id}\n"


@pytest.mark.parametrize("command", ["cancel", "archive", "resubmit", "archive --json"])
def test_changes_are_reported_on_stderr_when_stdout_is_full(
    with_full_stdout: Cli, queue: Queue, command: str
) -> None:
    task = queue.submit("a")
    if command != "cancel":
        queue.cancel(task.id)

    code, told = with_full_stdout(f"{command} {task.id}")

    done = "stored" if command == "resubmit" else "changed"
    assert code == 1
    assert f"but 1 task was {done}: " in told
    assert len(told.splitlines()) == 1


@pytest.mark.parametrize("options", ["", " --json"])
def test_cancel_by_type_is_reported_when_stdout_is_full(
    with_full_stdout: Cli, queue: Queue, options: str
) -> None:
    task = queue.submit("a")

    tried = with_full_stdout(f"cancel --type a --dry-run{options}")
    code, told = with_full_stdout(f"cancel --type a{options}")

    assert tried == (1, f"buquet: Can't write to stdout: {WHY}.\n")
    assert code == 1
    assert told.endswith(f"but 1 task was changed: {task.id}\n")


@pytest.mark.parametrize(
    "line",
    ["list", "list --json", "stats", "--help", "list --help", "schedule --help", "history {id}"],
)
def test_a_full_stdout_is_reported_in_a_line(
    with_full_stdout: Cli, queue: Queue, line: str
) -> None:
    task = queue.submit("a")

    result = with_full_stdout(line.format(id=task.id))

    assert result == (1, f"buquet: Can't write to stdout: {WHY}.\n")


def test_the_url_may_stand_before_the_command_or_after_it(cli: Cli, tmp_path: Path) -> None:
    first, second = (f"sqlite:///{tmp_path / name}.db" for name in ("first", "second"))
    task_id = cli("--url", first, "submit", "-t", "a").stdout.strip()

    assert cli("status", task_id, "--url", first).exit_code == 0
    assert cli("--url", first, "status", task_id, "--url", second).exit_code == 3


def test_an_empty_url_is_refused_wherever_it_stands(cli: Cli, queue: Queue) -> None:
    for args in (("--url", "", "list"), ("list", "--url", "")):
        result = cli(*args)

        assert result.exit_code == 2
        assert "'' is not a store URL" in result.stderr


@pytest.mark.parametrize(
    "command",
    ["list", "stats", "workers", "schedule list", "cancel --type work", "replay -s failed"],
)
def test_a_queue_that_does_not_exist_is_reported_and_not_made(
    cli: Cli, tmp_path: Path, command: str
) -> None:
    done = cli(*command.split(), "--url", f"sqlite:///{tmp_path / 'typo.db'}")
    assert done.exit_code == 0
    assert f"There is no file '{tmp_path / 'typo.db'}' yet, so the queue is empty." in done.stderr
    assert not list(tmp_path.iterdir())


def test_every_error_has_a_code() -> None:
    from buquet.process.exits import exit_code_of

    pending = [BuquetError]
    while pending:
        kind = pending.pop()
        pending += kind.__subclasses__()
        assert exit_code_of(kind.__new__(kind)) in {1, 2, 3, 4, 5, 6}


@pytest.mark.long
def test_ctrl_c_while_the_program_starts_ends_it_without_a_traceback() -> None:
    code = (
        "import typer.main\n"
        "from buquet.cli.app import main\n"
        "def interrupted(*_): raise KeyboardInterrupt\n"
        "typer.main.get_command = interrupted\n"
        "main(['list'])"
    )

    result = subprocess.run([sys.executable, "-c", code], capture_output=True, check=False)

    assert (result.returncode, result.stderr) == (130, b"")


def test_a_triggered_task_is_named_though_stdout_is_full(
    with_full_stdout: Cli, queue: Queue
) -> None:
    queue.schedules.save("report", "a", every=timedelta(days=1))

    code, told = with_full_stdout("schedule trigger report")

    (task,) = queue.list(limit=1)
    assert code == 1
    assert told.endswith(f"but 1 task was stored: {task.id}\n")


def test_a_queue_in_memory_is_refused_since_it_ends_with_the_command(cli: Cli) -> None:
    result = cli("submit", "-t", "a", "--url", "memory:")

    assert (result.exit_code, result.stdout) == (2, "")
    assert "Use S3, SQLite or PostgreSQL." in result.stderr


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("list --profile prod", "Put --profile before the command, right after 'buquet'."),
        ("schedule list -V", "Put -V before the command, right after 'buquet'."),
        ("schedule add x -t a --catch-up some", "'some' is not one of latest, all, none."),
        ("schedule add x -t a '0 3 * * *'", "'0 3 * * *'. Put the option name before it"),
    ],
)
def test_wrong_option_suggests_the_right_one(cli: Cli, line: str, told: str) -> None:
    result = cli(*shlex.split(line))

    assert result.exit_code == 2
    assert told in result.stderr


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("BUQUET_LIST_LIMIT", "x", "'x' is not an integer"),
        ("BUQUET_QUIET", "maybe", "'maybe' is neither true nor false."),
    ],
)
def test_a_wrong_value_in_the_environment_is_named_by_its_variable(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, name: str, value: str, reason: str
) -> None:
    monkeypatch.setenv(name, value)

    assert cli("list").stderr.startswith(f"buquet: Invalid value for {name}: {reason}")
