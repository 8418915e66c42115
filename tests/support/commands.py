"""Run buquet's commands, in this process or in a new one."""

import subprocess
import sys
from pathlib import Path
from typing import Any

from typer.testing import CliRunner

from buquet import Queue
from buquet.cli.app import app
from buquet.cli.session import Site, within

WORKER_MODULE = """
from buquet import PermanentError, Worker, connect

queue = connect()
worker = Worker(queue, threads=2)
number = 3

@worker.task("good")
def good(input):
    return {"got": input}

@worker.task("bad")
def bad(input):
    raise PermanentError("no such customer")

@worker.task("slow")
def slow(input):
    print("begun", flush=True)
    queue.store.clock.sleep(input)
"""


def run_on(queue: Queue, *arguments: str) -> Any:
    """Run a command on a queue that has a fake clock."""
    with within(Site(queue, "")):
        done = CliRunner().invoke(app, list(arguments))
    assert done.exit_code == 0, done.output
    return done


def start_command(environment: dict[str, str], folder: Path, *args: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "buquet", *args],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment,
        cwd=folder,
        text=True,
    )


def read_until(running: subprocess.Popen[str], word: str) -> str:
    """Read stderr up to the line with a word."""
    assert running.stderr is not None
    told = ""
    for line in running.stderr:
        told += line
        if word in line:
            return told
    raise AssertionError(f"{word!r} was not told: {told}")
