"""How workers stop: by which requests, in which order, and with which exit code."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest

from buquet import Queue, RetryPolicy, TaskStatus
from buquet.process.stopping import WAKE_MAIN_THREAD_SIGNAL, handling_signals
from tests.support.commands import read_until, start_command

Cli = Callable[..., Any]

MODULE = """
import os, sys, threading
from datetime import timedelta
from buquet import RescheduleError, RetryableError, Worker, connect

times = {"lease": timedelta(seconds=1)}
if "PATIENT" in os.environ:  # No time limit ends the process, so only a signal can.
    from buquet.process import exits
    exits.SECOND_STOP_TIMEOUT_SECONDS = 3600
    times = {"grace": timedelta(hours=1)}

worker = Worker(connect(), threads=1, check=False, **times)
def hang():
    print("hanging", file=sys.stderr, flush=True)
    threading.Event().wait()

if "HURRY" in os.environ:
    from buquet.process import exits
    exits.SECOND_STOP_TIMEOUT_SECONDS = 0.5

for name in os.environ.get("HANG", "").split():
    getattr(worker, name)(hang)

@worker.task("wait")
def wait(input):
    print("begun", os.getpid(), flush=True)
    threading.Event().wait(input)

@worker.task("die_once")
def die_once(code, context):
    if context.task.attempt == 1:
        os._exit(code)

@worker.task("later")
def later(input):
    raise RescheduleError(3600)

@worker.task("fail")
def fail(input):
    raise RetryableError("not yet")

@worker.task("close")
def close(input):
    sys.stdout.close()
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A folder with a module `jobs`."""
    (tmp_path / "jobs.py").write_text(MODULE)
    return tmp_path


@contextmanager
def running(
    environment: dict[str, str], folder: Path, *args: str, **more: str
) -> Iterator[subprocess.Popen[str]]:
    with start_command(environment | more, folder, "worker", "jobs:worker", *args) as process:
        try:
            yield process
        finally:
            process.kill()


def pid_of_task(process: subprocess.Popen[str]) -> int:
    """Wait for the task to begin; return the process that runs it."""
    assert process.stdout is not None
    return int(process.stdout.readline().split()[1])


# --- requests


def test_main_thread_wakeup_signal_is_not_a_stop_request() -> None:
    numbers: SimpleQueue[int] = SimpleQueue()
    woken = threading.Event()
    requests: Any = SimpleNamespace(on_signal=numbers.put)

    with handling_signals(requests, on_main=woken.set):
        signal.raise_signal(WAKE_MAIN_THREAD_SIGNAL)
        assert woken.wait(30)
        signal.raise_signal(signal.SIGHUP)
        assert numbers.get(timeout=30) == signal.SIGHUP


@pytest.mark.long
def test_process_group_signal_plus_forwarded_stop_keeps_grace_period(
    environment: dict[str, str], folder: Path, queue: Queue
) -> None:
    task = queue.submit("wait", 1)
    with running(environment, folder, "--processes", "1") as process:
        child = pid_of_task(process)
        process.send_signal(signal.SIGTERM)
        os.kill(child, signal.SIGTERM)
        _, told = process.communicate(timeout=30)

    assert process.returncode == 0, told
    assert queue.get(task.id).status is TaskStatus.COMPLETED
    assert "Stopping at once" not in told


@pytest.mark.long
@pytest.mark.parametrize(
    "mode", [[], pytest.param(["--processes=1"], marks=pytest.mark.long)], ids=str
)
def test_a_worker_that_stops_says_what_it_waits_for_and_cuts_it_off_at_a_second_signal(
    environment: dict[str, str], folder: Path, queue: Queue, mode: list[str]
) -> None:
    task = queue.submit("wait", 300)
    with running(environment, folder, *mode, PATIENT="1") as process:
        pid_of_task(process)
        process.send_signal(signal.SIGINT)
        told = read_until(process, "Stopping: 1 task is running and has 1h to finish.")
        process.send_signal(signal.SIGTERM)
        told += process.communicate(timeout=30)[1]

    assert "again" in told
    assert "time is up" not in told.lower()
    assert process.returncode == 0, told
    assert queue.get(task.id).status is TaskStatus.PENDING
    assert queue.get(task.id).attempt == 1


LOOP = """
import asyncio, signal
from jobs import worker

async def open_pool():
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, print)

asyncio.run(open_pool())
"""

PARENT = """
import os, signal, sys
signal.signal(signal.SIGHUP, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
os.execv(sys.executable, [sys.executable, "-m", "buquet", "worker", "looping:worker"])
"""


@pytest.mark.long
def test_a_worker_ignores_sighup_under_nohup_but_hears_a_blocked_and_redirected_sigterm(
    environment: dict[str, str], folder: Path, queue: Queue
) -> None:
    (folder / "looping.py").write_text(LOOP)
    (folder / "parent.py").write_text(PARENT)
    with subprocess.Popen(
        [sys.executable, "parent.py"],
        env=environment,
        cwd=folder,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            read_until(process, "has started")
            process.send_signal(signal.SIGHUP)
            task = queue.wait(queue.submit("wait", 0).id, timeout=30)
            process.send_signal(signal.SIGTERM)
            told = process.communicate(timeout=30)[1]
        finally:
            process.kill()

    assert task.status is TaskStatus.COMPLETED
    assert "Stopping at once" not in told  # SIGTERM was the first request
    assert process.returncode == 0


# --- what hangs

HURRY = {"HURRY": "1"}
"""Shortens the five seconds that a worker has after a second signal."""


@pytest.mark.each_value_once
@pytest.mark.long
@pytest.mark.parametrize(
    ("hook", "mode", "limit"),
    [
        ("on_startup", [], HURRY),
        pytest.param("on_shutdown", [], {}, marks=pytest.mark.long),
        pytest.param("on_startup", ["--processes=1"], HURRY, marks=pytest.mark.long),
        pytest.param("on_shutdown", ["--processes=1"], {}, marks=pytest.mark.long),
        pytest.param("on_startup", ["--reload"], HURRY, marks=pytest.mark.long),
        pytest.param("on_shutdown", ["--burst"], HURRY, marks=pytest.mark.long),
    ],
    ids=str,
)
def test_a_second_signal_ends_a_worker_whose_hook_hangs(
    environment: dict[str, str], folder: Path, hook: str, mode: list[str], limit: dict[str, str]
) -> None:
    with running(environment, folder, *mode, HANG=hook, **limit) as process:
        if hook == "on_startup" or "--burst" in mode:
            read_until(process, "hanging")
            process.send_signal(signal.SIGTERM)
            read_until(process, "Stopping")
        else:
            read_until(process, "has started")
            process.send_signal(signal.SIGTERM)
            read_until(process, "hanging")
        process.send_signal(signal.SIGINT)
        told = process.communicate(timeout=30)[1]

    assert process.returncode == 1
    assert re.search(r"did not exit on its own\. Blocked by: .*jobs\.py:\d+ \(hang\)", told)


@pytest.mark.long
def test_a_third_signal_ends_a_worker_at_once(environment: dict[str, str], folder: Path) -> None:
    with running(environment, folder, HANG="on_startup", PATIENT="1") as process:
        read_until(process, "hanging")
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            process.send_signal(number)
        process.communicate(timeout=30)

    assert process.returncode == 1


# --- exit codes


@pytest.mark.long
@pytest.mark.parametrize("code", [2, 5])
def test_a_handler_that_ends_its_process_is_taken_for_a_crash(
    environment: dict[str, str], folder: Path, queue: Queue, code: int
) -> None:
    task = queue.submit("die_once", code)
    with running(environment, folder, "--processes", "1", "--poll-max", "100ms") as process:
        told = read_until(process, f"exited with code {code}; another will replace it")
        assert queue.wait(task.id, timeout=30).status is TaskStatus.COMPLETED
        process.send_signal(signal.SIGTERM)
        told += process.communicate(timeout=30)[1]

    assert process.returncode == 0, told


def test_a_broken_module_ends_the_supervisor_though_sigchld_is_ignored(
    process: Cli, folder: Path
) -> None:
    def ignore_children() -> None:  # not with `trap`: dash does not pass this one on
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)

    (folder / "broken.py").write_text("1 / 0\n")

    result = process("worker", "broken:worker", "--processes", "1", preexec_fn=ignore_children)

    assert result.returncode == 2
    assert result.stderr.count("ZeroDivisionError") == 1


@pytest.mark.parametrize("task_type", ["later", "fail"])
def test_a_burst_tells_how_many_tasks_are_left_for_later(
    command: Cli, folder: Path, queue: Queue, task_type: str, caplog: pytest.LogCaptureFixture
) -> None:
    queue.submit(task_type, retry_policy=RetryPolicy(initial_seconds=600))

    result = command("worker", "jobs:worker", "--burst")

    assert result.exit_code == 7, result.stderr
    assert "1 left for later" in caplog.text


def test_a_quiet_supervisor_logs_nothing_and_passes_on_that_tasks_are_left(
    process: Cli, folder: Path, queue: Queue
) -> None:
    queue.submit("later")

    result = process("worker", "jobs:worker", "--burst", "--processes=1", "--quiet")

    assert (result.returncode, result.stderr) == (7, "")


def test_a_burst_tells_in_json_how_many_tasks_are_left(
    command: Cli, folder: Path, queue: Queue
) -> None:
    queue.submit_many([("later", n) for n in range(3)])

    result = command("worker", "jobs:worker", "--burst", "--json")

    assert (result.exit_code, json.loads(result.stdout)["left"]) == (7, 3)
    assert command("worker", "jobs:worker", "--burst").exit_code == 0


def test_a_handler_that_closes_stdout_fails_no_worker_unless_json_is_asked_for(
    process: Cli, folder: Path, queue: Queue
) -> None:
    queue.submit("close")
    plain = process("worker", "jobs:worker", "--burst")
    queue.submit("close")
    in_json = process("worker", "jobs:worker", "--burst", "--json")

    assert (plain.returncode, in_json.returncode) == (0, 1)
    assert "Can't write to stdout: a handler has closed it." in in_json.stderr


# --- its surroundings


@pytest.mark.long
@pytest.mark.parametrize(
    "mode",
    [["--burst"], pytest.param(["--burst", "--processes=1"], marks=pytest.mark.long)],
    ids=str,
)
def test_modules_that_are_named_like_those_of_python_do_no_harm(
    environment: dict[str, str], folder: Path, queue: Queue, mode: list[str]
) -> None:
    for name in ("queue", "select", "types", "logging", "socket", "signal", "random", "enum"):
        (folder / f"{name}.py").write_text("raise SystemError('mine')\n")
    task = queue.submit("wait", 0)

    # -P: as the installed script has it, which does not look for modules where it is started.
    result = subprocess.run(
        [sys.executable, "-P", "-m", "buquet", "worker", "jobs:worker", *mode],
        env=environment,
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )

    assert result.returncode == 0, result.stderr
    assert queue.get(task.id).status is TaskStatus.COMPLETED


@pytest.mark.long
def test_a_worker_that_starts_in_a_folder_that_was_removed_says_so(
    environment: dict[str, str], tmp_path: Path
) -> None:
    (tmp_path / "gone").mkdir()
    command = f"{shlex.quote(sys.executable)} -P -m buquet worker jobs:worker"

    result = subprocess.run(
        ["/bin/sh", "-c", f"cd gone && rmdir ../gone && exec {command}"],
        env=environment,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
    )

    assert result.returncode == 2
    assert result.stderr.startswith("buquet: The current directory can't be used: ")
    assert len(result.stderr.splitlines()) == 1


@pytest.mark.parametrize("option", ["--processes=1", "--health-file=health"])
def test_a_removed_folder_is_reported_before_an_option_needs_it(
    command: Cli, tmp_path: Path, option: str
) -> None:
    (gone := tmp_path / "gone").mkdir()

    with chdir(gone):
        gone.rmdir()
        result = command("worker", "jobs:worker", option)

    assert result.exit_code == 2
    assert result.stderr.startswith("buquet: The current directory can't be used: ")
    assert len(result.stderr.splitlines()) == 1


# --- logs

DISABLING = """
from logging.config import dictConfig
from buquet import Worker, connect

worker = Worker(connect(), check=False)
dictConfig({"version": 1})

@worker.on_startup
def begin():
    dictConfig({"version": 1})

@worker.task("bad")
def bad(input):
    dictConfig({"version": 1})
    raise KeyError("nobody")
"""


@pytest.mark.parametrize(
    "log_format", [[], pytest.param(["--log-format=json"], marks=pytest.mark.long)], ids=str
)
def test_failures_are_logged_though_the_module_has_disabled_all_loggers(
    process: Cli, queue: Queue, tmp_path: Path, log_format: list[str]
) -> None:
    (tmp_path / "jobs.py").write_text(DISABLING)
    task = queue.submit("bad", max_retries=0)

    result = process("worker", "jobs:worker", "--burst", *log_format)

    assert result.returncode == 0
    assert task.id in result.stderr
    assert "nobody" in result.stderr


def test_a_url_that_the_module_does_not_use_is_reported(
    command: Cli, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "jobs.py").write_text(
        "from buquet import Worker, connect\n"
        "worker = Worker(connect('sqlite:///mine.db'), check=False)\n"
        "worker.task('a')(print)\n"
    )

    command("worker", "jobs:worker", "--burst", "--url", "sqlite:///other.db")

    assert re.search(r"Serving a from sqlite:///\S*mine\.db with", caplog.text)
    assert "The URL sqlite:///other.db is ignored: jobs connects to sqlite:///" in caplog.text
    assert not (tmp_path / "other.db").exists()
