"""Produces each symptom of the page on troubleshooting, and plays the command for it."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager

import pytest

from buquet import connect
from tests.docs.reading import ROOT, blocks, blocks_in
from tests.docs.terminals import Terminals
from tests.support.processes import await_true
from tests.support.s3_servers import free_ports

pytestmark = pytest.mark.long

PAGE = ROOT / "docs" / "troubleshooting.md"
URL = "sqlite:///queue.db"

PROGRAM = """
import time
from buquet import Registry, Worker, connect

tasks = Registry()
worker = Worker(connect(), tasks)

@tasks.task("send_email")
def send_email(to): ...

@tasks.task("export")
def export():
    time.sleep(600)
"""


@pytest.fixture
def queue(tmp_path, monkeypatch):
    (tmp_path / "tasks.py").write_text(PROGRAM)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BUQUET_URL", URL)
    with connect(URL) as queue:
        yield queue


@contextmanager
def worker(*options, **variables):
    command = [sys.executable, "-m", "buquet", "worker", "tasks:worker", *options]
    with subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(ROOT)} | variables) as each:
        try:
            yield each
        finally:
            each.kill()


def block_of(heading):
    section = PAGE.read_text("utf-8").partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    (block,) = blocks_in(section, "console")
    return block


def play(heading, folder, real=None):
    """Play a section's command, with the real values in place of some that it shows."""
    block = block_of(heading)
    for shown, value in (real or {}).items():
        block = block.replace(shown, str(value))
    with Terminals(folder) as terminals:
        terminals.play(f"$ export BUQUET_URL={URL}\n{block}")


def test_every_block_has_a_test():
    assert len(blocks(PAGE, "console")) == sum(name.startswith("test_when") for name in globals())


def test_when_a_task_does_not_start(queue, tmp_path):
    task = queue.submit("send_email", {"to": "ann@example.org"})

    play("A task does not start", tmp_path, {"d23f0806": task.id[:8]})


@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
@pytest.mark.usefixtures("queue")
def test_when_the_bill_is_high(moto):
    command, *shown = block_of("The bill is high").splitlines()
    (port,) = free_ports(1)
    command = command.removeprefix("$ ").replace("9200", str(port))

    def series(lines):
        return {re.sub(r" \d+\.0$", "", line) for line in lines}

    def scrape():
        run = subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=False)
        return series(run.stdout.splitlines())

    with worker("--metrics-port", str(port), BUQUET_URL=moto.url(), **moto.env):
        await_true(lambda: scrape() == series(shown), within=60)


def test_when_the_worker_does_not_stop(queue, tmp_path):
    queue.submit("export")
    with worker("--lease", "9s", "--grace", "5m") as process:
        await_true(lambda: any(each.running for each in queue.workers()), within=60)
        process.terminate()

        play("The worker does not stop", tmp_path, {" 13222 ": f" {process.pid} "})
