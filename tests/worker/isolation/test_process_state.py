"""A child, isolated or supervised, is set up like its worker, whatever the application changes."""

from pathlib import Path

import pytest

from buquet import Queue
from tests.worker.isolation.scripts import python

pytestmark = pytest.mark.long

MANAGE = """
import socket, sys
from pathlib import Path
from buquet.process import serve
from buquet.process.exits import run_and_exit
from buquet.process.service import Service

sys.path.append(str(Path("apps").resolve()))
socket.setdefaulttimeout(30)
run_and_exit(lambda: serve(Service(target="jobs:worker", processes=1, burst=True)), debug=False)
"""

JOBS = """
import multiprocessing, os, signal, sys, tempfile
from buquet import Worker, connect

os.chdir("apps")
worker = Worker(connect(), threads=1)

def signals():
    blocked = list(map(int, signal.pthread_sigmask(signal.SIG_BLOCK, [])))
    return [blocked, signal.getsignal(signal.SIGTERM) == signal.SIG_DFL]

def look(input):
    with multiprocessing.get_context("fork").Pool(1) as pool:
        forked = pool.apply(signals)
    return {
        "folder": os.getcwd(),
        "flags": [sys.flags.utf8_mode, sys.flags.bytes_warning, sys.flags.int_max_str_digits],
        "unbuffered": sys.stdout.write_through,
        "warnings": "ignore::UserWarning" in sys.warnoptions,
        "blocked": signals()[0],
        "forked": forked,
    }

worker.task("thread")(look)

@worker.task("isolated", isolate=True, timeout_seconds=10)
def look_and_meddle(input):
    found = look(input)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
    return found
"""


def test_every_attempt_starts_with_the_same_process_state(
    queue: Queue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    (tmp_path / "apps").mkdir()
    (tmp_path / "apps/jobs.py").write_text(JOBS)
    (tmp_path / "manage.py").write_text(MANAGE)
    tasks = [queue.submit(each, max_retries=0) for each in ("thread", "isolated", "isolated")]
    python(tmp_path, "-ub -X utf8 -X int_max_str_digits=999 -W ignore::UserWarning manage.py")
    for task in tasks:
        assert queue.get(task.id).result() == {
            "folder": str(tmp_path / "apps"),
            "flags": [1, 1, 999],
            "unbuffered": True,
            "warnings": True,
            "blocked": [],
            "forked": [[], True],
        }


BROKEN_PIPE = """
import signal, socket
from buquet.process.lifeline import Lifeline
from buquet.worker.execute.isolation.channel import Channel

signal.signal(signal.SIGPIPE, signal.SIG_DFL)
ours, theirs = socket.socketpair()
theirs.close()
Lifeline(ours).send("alive")
Channel(ours).send("task")
print("survived")
"""


def test_a_dead_peer_raises_no_sigpipe(tmp_path: Path) -> None:
    (tmp_path / "pipe.py").write_text(BROKEN_PIPE)
    assert "survived" in python(tmp_path, "pipe.py")
