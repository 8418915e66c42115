"""Runs Python for Windows under Wine, which `make test-windows` sets up."""

import os
import shutil
import signal
import subprocess
import termios
import threading
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from buquet import connect
from tests.support.helpers import wait_until

PYTHON = os.environ.get("WINE_PYTHON", "")
TREE = Path(os.environ.get("WINE_TREE", ""))
"""The copy of the tree that is rewritten for that Python."""

PATIENCE = 180


class Process:
    """A Python for Windows, and what it has written to stdout and stderr."""

    def __init__(self, command, **options):
        self.output = ""
        source = self._start(command, options)
        self._reader = threading.Thread(target=self._read, args=[source], daemon=True)
        self._reader.start()

    def _start(self, command, options):
        # Python can't start under Wine with a file or the null device for a stream.
        ours, theirs = os.pipe()
        self.popen = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=theirs, stderr=theirs, **options
        )
        os.close(theirs)
        self.popen.stdin.close()
        return ours

    def _read(self, source):
        with suppress(OSError):  # that is how a terminal ends
            while data := os.read(source, 65536):
                self.output += data.decode("utf-8", "replace")
        os.close(source)

    def await_text(self, text, count=1):
        with suppress(AssertionError):
            wait_until(lambda: self.output.count(text) >= count or self._has_ended(), PATIENCE)
        assert self.output.count(text) >= count, self.output

    def _has_ended(self):
        return not self._reader.is_alive()

    def press_ctrl_c(self):
        self.popen.send_signal(signal.SIGINT)  # Wine turns it into that

    def end(self, seconds=PATIENCE):
        """Wait until it and its children have ended, and return its exit code."""
        self._reader.join(seconds)
        assert self._has_ended(), self.output
        return self.popen.wait()


class ProcessInConsole(Process):
    """Wine makes a console of a terminal. There, all processes get Ctrl-C."""

    def _start(self, command, options):
        self._keyboard, theirs = os.openpty()
        termios.tcsetwinsize(theirs, (50, 400))
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
        self.popen = subprocess.Popen(["setsid", "--ctty", *command], **streams, **options)
        os.close(theirs)
        return self._keyboard

    def type_until_it_ends(self, key):
        """Repeat a key, since nothing shows when Wine's console has begun to listen."""
        for _ in range(PATIENCE):
            self._reader.join(1)
            if self._has_ended():
                return
            with suppress(OSError):  # it has just ended
                os.write(self._keyboard, key)

    def press_ctrl_c(self):
        os.write(self._keyboard, b"\x03")


class Windows:
    """Starts processes in a folder whose name has a space and an accent."""

    def __init__(self, folder):
        self.folder = folder
        self.tree = TREE
        self.processes = []
        self.variables = {
            "BUQUET_URL": "sqlite:///Z:" + str(folder / "queue.db").replace("/", "\\"),
            "PYTHONPATH": f"Z:{TREE}",
            # Linux must not find compiled tests that name a drive.
            "PYTHONPYCACHEPREFIX": f"Z:{Path(PYTHON).parents[1] / 'bytecode'}",
            "WINE_TEST": str(folder),
        }

    def start(self, *arguments, folder=None, python=PYTHON, in_console=False, **variables):
        of_this_test = ("PYTEST", "BUQUET", "DJANGO")
        inherited = {key: it for key, it in os.environ.items() if not key.startswith(of_this_test)}
        environment = inherited | self.variables | variables
        kind = ProcessInConsole if in_console else Process
        process = kind(["wine", python, *arguments], cwd=folder or self.folder, env=environment)
        self.processes.append(process)
        return process

    def run(self, *arguments, code=0, **options):
        process = self.start(*arguments, **options)
        assert process.end() == code, process.output
        return process.output

    def queue(self):
        """Open the queue from Linux, whose locks Wine ignores: only while no process is running."""
        return connect(path=self.folder / "queue.db")

    def close(self):
        """Kill what is left. Wine's processes are no children of ours, so a variable marks them."""
        for each in psutil.process_iter(["environ"]):
            if (each.info["environ"] or {}).get("WINE_TEST") == str(self.folder):
                with suppress(psutil.NoSuchProcess):
                    each.kill()
        for each in self.processes:
            each.end()


@pytest.fixture
def windows(tmp_path):
    if not PYTHON:
        pytest.skip("There is no Python for Windows: run `make test-windows`.")
    folder = tmp_path / "mon café"
    folder.mkdir()
    shutil.copy(TREE / "tests/windows/app.py", folder)
    windows = Windows(folder)
    yield windows
    windows.close()
