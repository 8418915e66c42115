import io
import json
import re
import shlex
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from rich.cells import cell_len
from typer.testing import CliRunner

from buquet import Queue, TaskStatus, Worker
from buquet.cli.app import app
from buquet.cli.commands.stats import show_stats
from buquet.client.query.stats import Counts, Stats
from buquet.core import texts
from buquet.core.backlog import Backlog
from tests.cli.terminal import on_terminal, run_with, without_colours

Cli = Callable[..., Any]
BAD = "\x1b[2J\x07\u202e\x9b"


def rewrite(queue: Queue, task_id: str, old: str, new: str) -> None:
    """Change a batch behind the back of buquet, as somebody else with access could."""
    key = f"tasks/{task_id}.json"
    stored = queue.store.get(key)
    assert stored is not None
    assert old.encode() in stored.body
    queue.store.put(key, stored.body.replace(old.encode(), new.encode()))


# --- JSON


def test_an_empty_list_is_an_empty_json_list(cli: Cli, queue: Queue) -> None:
    queue.cancel(queue.submit("a").id)

    assert json.loads(cli("list", "--status", "failed", "--json").stdout) == []


def test_json_mode_writes_only_json_to_stdout(
    command: Cli, process: Cli, queue: Queue, worker_module: str
) -> None:
    task = queue.submit("good", {"name": "Zoë ✓"})
    queue.store.put("tasks/00000000-0000-4000-8000-000000000000.json", b"damaged")
    commands = [
        ["status", task.id],
        ["history", task.id],
        ["stats"],
        ["sweep", "--full"],
        ["submit", "-t", "late", "--ttl", "0"],
        ["worker", worker_module, "--burst"],
        ["archive", task.id],
        ["resubmit", task.id],
    ]

    listed = process("list", "--json")
    for shown in [listed.stdout, *(command(*each, "--json").stdout for each in commands)]:
        json.loads(shown)
        assert shown.isascii()

    assert "damaged" not in listed.stdout
    assert listed.stderr != ""


def test_json_output_has_all_task_fields(cli: Cli, queue: Queue) -> None:
    task = queue.submit("a", {"name": "Zoë"}, ttl_seconds=60)

    told = json.loads(cli("status", task.id, "--json").stdout)

    assert told.pop("progress") is None
    assert told.pop("dependencies") is None
    assert told == json.loads(json.dumps(queue.get(task.id).to_dict()))


def test_json_may_stand_before_the_command_or_after_it(cli: Cli, queue: Queue) -> None:
    queue.submit("a")

    assert cli("--json", "list").stdout == cli("list", "--json").stdout
    assert json.loads(cli("--json", "stats").stdout)["running"] == 0


# --- pipes


def test_a_pipe_gets_plain_lines_with_tabs_and_whole_fields(
    cli: Cli, queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")  # as many CI systems do
    long_type = "a" * 128
    task = queue.submit(long_type, expires_at=datetime(2099, 1, 1, tzinfo=UTC))

    (line,) = cli("list").stdout.splitlines()

    created = texts.absolute(task.created_at)
    assert line.split("\t") == [
        *(task.id, "pending", long_type, created, created, "2099-01-01T00:00:00Z", "-")
    ]


@pytest.mark.long
@pytest.mark.parametrize("unbuffered", ["", pytest.param("1", marks=pytest.mark.long)])
def test_broken_pipe_is_not_an_error(
    environment: dict[str, str], queue: Queue, unbuffered: str
) -> None:
    queue.submit_many([("a" * 128, n) for n in range(1000)])  # a few times what a pipe holds
    env = environment | {"PYTHONUNBUFFERED": unbuffered}

    with subprocess.Popen(
        [sys.executable, "-m", "buquet", "list", "--all"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=env,
    ) as running:
        assert running.stdout is not None
        assert running.stderr is not None
        running.stdout.readline()
        running.stdout.close()
        told = running.stderr.read()
        code = running.wait(timeout=60)

    assert told == b""
    assert code in (0, 141)


@pytest.mark.long
@pytest.mark.parametrize(
    ("line", "code", "told"),
    [
        ("{program} sweep >&-", 0, [""]),
        pytest.param("{program} cancel {id} 2>&-", 4, [""], marks=pytest.mark.long),
        # The way of a pipe whose reader has gone before the first byte.
        pytest.param(
            "({program} --help; echo $? >&2) | true", 0, ["0\n", "141\n"], marks=pytest.mark.long
        ),
        pytest.param(
            "({program} list {id}; echo $? >&2) | true", 0, ["0\n", "141\n"], marks=pytest.mark.long
        ),
    ],
    ids=["stdout", "stderr", "pipe", "pipe and an exit code"],
)
def test_closed_stdout_or_stderr_causes_no_traceback(
    environment: dict[str, str], queue: Queue, line: str, code: int, told: list[str]
) -> None:
    task = queue.submit("a", ttl_seconds=0)
    program = f"{shlex.quote(sys.executable)} -m buquet"

    done = subprocess.run(
        ["/bin/sh", "-c", line.format(program=program, id=task.id)],
        capture_output=True,
        text=True,
        check=False,
        env=environment,
        timeout=60,
    )

    assert (done.returncode, done.stdout) == (code, "")
    assert done.stderr in told


def test_input_from_a_closed_stdin_is_refused(
    environment: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", None)  # as Python has it then
    shown, told = io.StringIO(), io.StringIO()

    code = run_with(environment, "submit", "-t", "a", "-i", "-", stdout=shown, stderr=told)

    assert (code, shown.getvalue()) == (2, "")
    assert told.getvalue().startswith("buquet: Can't read the input from stdin, which is closed.")


@pytest.mark.parametrize("encoding", ["ascii", "cp1252"])
def test_terminal_with_limited_encoding_gets_all_rows(
    url: str, queue: Queue, encoding: str
) -> None:
    tasks = [queue.submit("a", {"text": "✓ 你好"}) for _ in range(3)]
    runner = CliRunner(charset=encoding, env={"BUQUET_URL": url})

    listed = runner.invoke(app, ["list"])
    status = runner.invoke(app, ["status", tasks[1].id])

    assert (listed.exit_code, status.exit_code) == (0, 0)
    assert {line.split("\t")[0] for line in listed.stdout.splitlines()} == {t.id for t in tasks}
    assert "\\u2713" in status.stdout


# --- terminals


def test_control_characters_in_stored_data_are_escaped(cli: Cli, queue: Queue) -> None:
    worker = Worker(queue)

    @worker.task("a")
    def fail(input: Any) -> None:
        raise ValueError(BAD)

    task = queue.submit("a", BAD, max_retries=0)
    worker.drain()
    rewrite(queue, task.id, '"by":"', '"by":"\\u001b[31m\\n\\u202e')

    for command in (["list"], ["status", task.id], ["history", task.id], ["cancel", task.id]):
        shown = cli(*command).output
        assert not set(shown) & {"\x1b", "\x07", "\u202e", "\x9b"}
    assert len(cli("list").stdout.splitlines()) == 1
    assert "\\x1b[31m\\n\\u202e" in cli("history", task.id).stdout


def test_control_characters_in_arguments_are_escaped(cli: Cli) -> None:
    result = cli("status", BAD)

    assert not set(result.output) & set(BAD) - {"[", "2", "J"}


def test_a_list_fits_into_80_columns_and_is_in_colour(
    environment: dict[str, str], queue: Queue
) -> None:
    queue.submit("a_task_type_that_is_far_too_long_for_a_line", ttl_seconds=86400)
    late = queue.submit("fax")
    queue.mark_expired(late.id)

    shown = on_terminal(environment, "list")

    assert "\x1b[35mexpired" in shown
    lines = without_colours(shown).splitlines()
    assert lines[0].startswith("ID / TYPE ")
    assert lines[2:4] == ["  fax", "  marked by an operator"]
    assert lines[5:] == ["  a_task_type_that_is_far_too_long_for_a_line"]
    assert max(cell_len(line) for line in lines) <= 80


def test_types_that_begin_alike_can_be_told_apart_in_80_columns(
    environment: dict[str, str], queue: Queue
) -> None:
    for name in ("email", "letter"):
        queue.submit(f"app.tasks.reminders.send_{name}", priority=1)

    for command in ("list", "stats"):
        lines = without_colours(on_terminal(environment, command)).splitlines()
        assert any(line.rstrip().endswith("email") or "email " in line for line in lines)
        assert any(line.rstrip().endswith("letter") or "letter " in line for line in lines)


def test_a_short_type_is_not_cut_however_narrow_the_terminal_is(
    environment: dict[str, str], queue: Queue
) -> None:
    queue.submit("sms")

    shown = without_colours(on_terminal(environment, "list", width=20))

    assert shown.splitlines()[2] == "  sms"


def test_a_wide_terminal_shows_deadlines_too(environment: dict[str, str], queue: Queue) -> None:
    queue.submit("a", expires_at=datetime(2099, 12, 24, 17, tzinfo=UTC))

    assert "2099-12-24T17:00:00Z" in on_terminal(environment, "list", width=120)


@pytest.mark.long
def test_stats_fit_into_80_columns(environment: dict[str, str], queue: Queue) -> None:
    queue.submit_many([("a_rather_long_task_type_it_is", n) for n in range(1234)])
    queue.mark_expired(queue.submit("fax").id)

    lines = without_colours(on_terminal(environment, "stats")).splitlines()

    assert lines[0] == "0 workers alive, 0 tasks running"
    assert "1,234" in lines[2]
    assert max(cell_len(line) for line in lines) <= 80


def test_stats_leave_out_empty_columns_to_make_room_for_types(
    environment: dict[str, str], queue: Queue
) -> None:
    queue.submit("billing.invoices.create_monthly_invoice")

    lines = without_colours(on_terminal(environment, "stats")).splitlines()

    assert lines[1].split() == ["TYPE", "READY", "SCHEDULED", "RETRY", "WAIT", "OLDEST"]
    assert lines[2].startswith("billing.invoices.create_monthly_invoice ")


@pytest.mark.parametrize("ready", [1_234_567, 1_234_567_890_123_456])
def test_stats_cut_neither_types_nor_numbers(
    ready: int, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.setenv("COLUMNS", "80")
    now = datetime(2026, 1, 1, 12, tzinfo=UTC)
    kind = "send_email_reminder"
    backlog = Backlog(kind, ready, 2_500, 12_000, now - timedelta(hours=30), 8)
    ended = Counter({TaskStatus.CANCELLED: 5, TaskStatus.EXPIRED: 30_000, TaskStatus.FAILED: 1_204})
    found = Stats({}, 8, 1, {}, by_name=(Counts(kind, kind, backlog, ended),))

    show_stats(found, now)

    lines = without_colours(capsys.readouterr().out).splitlines()
    numbers = [f"{ready:,}", "2,500", "12,000", "1d", "8", "5", "30,000", "1,204"]
    assert lines[2] == kind
    assert lines[3].split() == numbers
    assert len(lines[1]) == len(lines[3]) == 80
    assert lines[1].startswith("TYPE ")


def test_a_submit_on_a_terminal_says_by_when_the_task_must_start(
    environment: dict[str, str],
) -> None:
    shown = on_terminal(environment, "submit", "-t", "a", "--expires-at", "2099-12-24T17:00Z")

    assert "It must start by 2099-12-24T17:00:00Z" in shown


def test_a_change_without_details_is_shown_by_its_status_alone(cli: Cli, queue: Queue) -> None:
    task = queue.submit("a")
    worker = Worker(queue)
    worker.task("a")(lambda _: None)
    worker.drain()

    assert cli("history", task.id).stdout.splitlines()[-1].startswith("Version 3: completed\t")


def test_history_on_terminal_shows_absolute_and_relative_times(
    environment: dict[str, str], queue: Queue
) -> None:
    task = queue.submit("a", ttl_seconds=3600.4)

    shown = without_colours(on_terminal(environment, "history", task.id))

    assert "Version 1: pending (created, expires_at: " in shown
    assert re.search(r"\(in (1h|59m \d+s)\)", shown)


@pytest.mark.parametrize(
    ("seconds", "told"),
    [
        (9000, "in 2h 30m"),
        (-180, "3m ago"),
        (0.4, "now"),
        (-0.4, "now"),
        (3599.7, "in 1h"),
        (9000 - 10, "in 2h 30m"),
        (-(86400 - 1), "1d ago"),
        (100 * 86400, "in 100d"),
        (-86400 - 3600, "1d 1h ago"),
    ],
)
def test_relative_time_formatting(seconds: float, told: str) -> None:
    now = datetime(2026, 12, 24, 12, tzinfo=UTC)

    assert texts.relative(now + timedelta(seconds=seconds), now) == told


@pytest.mark.parametrize(
    ("seconds", "told"), [(10790, "in 3h"), (5000, "in 1h"), (59.6, "in 1m"), (-45, "45s ago")]
)
def test_short_relative_time_is_rounded_to_nearest_unit(seconds: float, told: str) -> None:
    now = datetime(2026, 12, 24, 12, tzinfo=UTC)

    assert texts.relative(now + timedelta(seconds=seconds), now, units=1) == told
