"""The options of `buquet worker`."""

import json
import signal
import sys
from collections.abc import Callable
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from buquet import Queue, TaskStatus, TooManyLostThreads
from buquet.cli.commands.worker import WorkerOptions
from buquet.cli.session import Session
from buquet.process.exits import exit_code_of
from buquet.process.logs import LogFormat
from buquet.process.service import Service
from tests.support.commands import WORKER_MODULE, read_until, start_command

Cli = Callable[..., Any]


def test_options_replace_settings_of_the_worker() -> None:
    options = WorkerOptions(
        target="a:b",
        threads=3,
        grace=timedelta(0),
        lease=timedelta(seconds=2),
        prune_after=timedelta(days=7),
        types="a, b",
        no_check=True,
    )

    assert options.settings() == {
        "threads": 3,
        "grace": timedelta(0),
        "lease": timedelta(seconds=2),
        "prune_after": timedelta(days=7),
        "task_types": ("a", "b"),
        "check": False,
    }
    assert WorkerOptions(target="a:b").settings() == {}


def test_each_of_several_processes_gets_the_options_and_its_own_health_file(tmp_path: Path) -> None:
    options = WorkerOptions(
        target="a:b",
        processes=3,
        poll_min=timedelta(seconds=0.05),
        burst=True,
        health_file=tmp_path / "health",
    )

    sent = options.to_service(Session()).for_process(2).to_json()

    assert Service.from_json(sent) == Service(
        target="a:b",
        burst=True,
        settings={
            "poll_min": timedelta(seconds=0.05),
            "health_file": tmp_path / "health.2",
            "pool_size": 0,
        },
    )


def test_relative_health_file_path_survives_chdir(command: Cli, tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "moving.py").write_text(f"{WORKER_MODULE}\nimport os; os.chdir('elsewhere')")

    command("worker", "moving:worker", "--burst", "--health-file", "health")

    assert (tmp_path / "health").exists()
    assert list((tmp_path / "elsewhere").iterdir()) == []


def test_every_setting_reaches_a_supervised_process() -> None:
    spans = dict.fromkeys(("grace", "lease", "poll_min", "poll_max", "prune_after"), timedelta(1))
    options = WorkerOptions(
        target="a:b",
        threads=2,
        types="a,b",
        max_tasks=5,
        max_memory=10**9,
        max_time=timedelta(seconds=50),
        no_check=True,
        log_format=LogFormat.JSON,
        **spans,
    )
    service = options.to_service(Session(debug=True, quiet=True))

    received = Service.from_json(service.for_process(1).to_json())

    assert received == service
    assert received.log_format is LogFormat.JSON


def test_a_worker_serves_only_the_types_that_are_asked_for(
    command: Cli, queue: Queue, worker_module: str, caplog: pytest.LogCaptureFixture
) -> None:
    good, bad = queue.submit("good"), queue.submit("bad")

    result = command("worker", worker_module, "--burst", "--types", "bad")

    assert result.exit_code == 0
    assert "Serving bad from" in caplog.text
    assert queue.get(good.id).status is TaskStatus.PENDING
    assert queue.get(bad.id).status is TaskStatus.FAILED


CHATTY = """
print("importing")

from buquet import Registry, Worker, connect

tasks = Registry()


@tasks.periodic("@daily")
@tasks.task("talk")
def talk():
    print("talking")


worker = Worker(connect(), tasks, threads=1)
"""


@pytest.mark.parametrize(
    "arguments",
    [("worker", "--burst"), pytest.param(("schedule", "sync"), marks=pytest.mark.long)],
    ids=" ".join,
)
def test_with_json_what_a_module_prints_goes_to_stderr(
    process: Cli, queue: Queue, tmp_path: Path, arguments: tuple[str, ...]
) -> None:
    (tmp_path / "chatty.py").write_text(CHATTY)
    queue.submit("talk", {})

    result = process(*arguments, "chatty:worker", "--json")

    json.loads(result.stdout)
    assert "importing" in result.stderr
    assert ("talking" in result.stderr) == ("--burst" in arguments)


@pytest.mark.long
def test_processes_in_a_burst_leave_when_nothing_is_due_and_print_only_their_count_as_json(
    process: Cli, queue: Queue, tmp_path: Path
) -> None:
    (tmp_path / "chatty.py").write_text(CHATTY)
    tasks = queue.submit_many([("talk", {})] * 20, batch_size=5)

    result = process("worker", "chatty:worker", "--burst", "--processes", "2", "--json")

    assert result.returncode == 0
    assert json.loads(result.stdout) == {"processes": 2, "started": 2}
    assert "importing" in result.stderr
    assert "talking" in result.stderr
    assert {queue.get(task.id).status for task in tasks} == {TaskStatus.COMPLETED}


def test_a_worker_exits_after_max_tasks(command: Cli, queue: Queue, worker_module: str) -> None:
    tasks = queue.submit_many([("good", number) for number in range(9)], batch_size=1)

    result = command("worker", worker_module, "--max-tasks", "4", "--threads", "1")

    statuses = [queue.get(task.id).status for task in tasks]
    assert result.exit_code == 0
    assert statuses.count(TaskStatus.COMPLETED) == 4
    assert statuses.count(TaskStatus.PENDING) == 5


@pytest.mark.parametrize("has_psutil", [True, False])
def test_max_memory_needs_proc_or_psutil(command, queue, worker_module, monkeypatch, has_psutil):
    monkeypatch.setattr("buquet.worker.lifetime.memory.STATUS_PATH", "missing")
    if not has_psutil:
        monkeypatch.setitem(sys.modules, "psutil", None)
    task = queue.submit("good", 1)

    result = command("worker", worker_module, "--burst", "--max-memory", "1TB")

    assert result.exit_code == (0 if has_psutil else 2)
    assert queue.get(task.id).status == ("completed" if has_psutil else "pending")
    assert has_psutil or "it needs the package psutil" in result.stderr


def test_a_worker_exits_after_max_time_and_says_when_a_task_is_due(
    command: Cli, queue: Queue, worker_module: str
) -> None:
    later = queue.submit("good", delay=3600)

    result = command("worker", worker_module, "--max-time", "50ms", "--json")

    assert result.exit_code == 0
    assert datetime.fromisoformat(json.loads(result.stdout)["next_due_at"]) == later.available_at


@pytest.mark.parametrize(
    ("options", "told"),
    [
        (["--types", "good,fax"], "There is no handler for task type 'fax'"),
        (["--types", ","], "--types needs at least one task type"),
        (["--lease", "10ms"], "lease must be from 1s to 1d, not 10ms."),
        (["--prune-after", "1h"], "prune_after must be from 1d to"),
        (
            ["--poll-min", "10s", "--poll-max", "1s"],
            "poll_min must be at most poll_max, but they are 10s and 1s.",
        ),
        (["--health-file", "/nowhere/health"], "directory '/nowhere' does not exist"),
        (["--health-file", "."], "--health-file must be a file"),
        (["--reload"], "--burst and --reload can't be combined"),
        (["--max-tasks", "0"], "--max-tasks"),
        *[
            (["--max-memory", size], "Use a number above zero and a unit, such as 512MB")
            for size in ("512", "0MB", "-1GB", "1e3MB", "lots", "")
        ],
        (["--max-time", "0s"], "--max-time must be more than 0"),
        (["--processes", "0"], "--processes"),
        (["--log-format", "xml"], "--log-format"),
    ],
)
def test_a_wrong_option_is_reported_in_one_line(
    command: Cli, worker_module: str, options: list[str], told: str
) -> None:
    result = command("worker", worker_module, "--burst", *options)

    assert result.exit_code == 2
    assert told in result.stderr
    assert len(result.stderr.splitlines()) == 1


@pytest.mark.parametrize("typed", ["jobs.py", "./jobs.py:worker"])
def test_file_path_in_place_of_module_suggests_the_module_name(
    command: Cli, worker_module: str, typed: str
) -> None:
    assert f"as in {worker_module}." in command("worker", typed).stderr


def test_a_worker_whose_threads_are_stuck_has_its_own_exit_code() -> None:
    assert exit_code_of(TooManyLostThreads(3)) == 6


@pytest.mark.long
@pytest.mark.parametrize(
    "number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.long)]
)
def test_worker_stopped_during_import_exits_cleanly(
    environment: dict[str, str], tmp_path: Path, number: signal.Signals
) -> None:
    (tmp_path / "slow.py").write_text(
        "import sys, threading\nprint('here', file=sys.stderr, flush=True)\n"
        "try:\n    threading.Event().wait()\nexcept Exception:\n    pass\n"
    )
    with start_command(environment, tmp_path, "worker", "slow:worker") as running:
        read_until(running, "here")
        running.send_signal(number)
        running.communicate(timeout=30)

    assert running.returncode == 0


# --- reload

RELOADED = """
from buquet import Worker, connect
from answer import ANSWER

worker = Worker(connect())

@worker.task("ask")
def ask(input):
    return ANSWER
"""


def write(path: Path, text: str) -> None:
    """Write a module, so that no stale bytecode is taken for it."""
    path.write_text(text)
    for compiled in path.parent.glob(f"__pycache__/{path.stem}.*"):
        compiled.unlink()


def ask(queue: Queue) -> Any:
    return queue.wait(queue.submit("ask").id, timeout=30).output


@pytest.mark.long
def test_a_worker_restarts_when_its_source_changes(
    environment: dict[str, str], queue: Queue, tmp_path: Path
) -> None:
    write(tmp_path / "reloaded.py", RELOADED)
    write(tmp_path / "answer.py", "ANSWER = 1")
    with start_command(environment, tmp_path, "worker", "reloaded:worker", "--reload") as running:
        read_until(running, "has started")
        first = ask(queue)
        write(tmp_path / "answer.py", "ANSWER = ")
        read_until(running, "answer.py has changed")
        read_until(running, "Importing 'reloaded' failed with SyntaxError")
        write(tmp_path / "answer.py", "ANSWER = 22")
        read_until(running, "has started")
        second = ask(queue)
        running.send_signal(signal.SIGINT)
        running.communicate(timeout=30)

    assert (first, second) == (1, 22)
    assert running.returncode == 0
