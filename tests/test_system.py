"""What differs between operating systems."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from buquet import system
from tests.support.helpers import wait_until

pytestmark = pytest.mark.long


def start_group(code):
    command = [sys.executable, "-uc", f"{code}; input()"]
    pipe = subprocess.PIPE
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, process_group=0)


def test_shared_memory_of_a_killed_process_group_is_freed(monkeypatch):
    monkeypatch.setattr(system, "GROUP_EXIT_SECONDS", 30)
    code = "from multiprocessing.shared_memory import *; print(SharedMemory(None, True, 1).name)"

    with start_group(code) as worker:
        segment = Path("/dev/shm", worker.stdout.readline().strip())
        assert segment.is_file()
        worker.kill()
        worker.wait()
        system.kill_process_group(worker.pid)

    wait_until(lambda: not segment.exists())


def test_process_that_ignores_sigterm_is_killed_with_its_group():
    with start_group("from signal import *; print(signal(SIGTERM, SIG_IGN))") as program:
        program.stdout.readline()

        system.kill_process_group(program.pid)

        assert program.wait(30) == -signal.SIGKILL
