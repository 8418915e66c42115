"""Types the commands of `console` blocks into terminals, and compares what they show.

A line `name$ command` runs in the terminal of that name, and the lines below it are its output.
Output at the top of a block comes from the worker's terminal, where `^C` presses Ctrl-C. A line of
`...` stands for any output.
"""

import os
import pty
import re
import select
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.cli.terminal import without_colours
from tests.docs.reading import ROOT

PATIENCE = 60
"""How many seconds a command may take to show its output."""

KEEPS_RUNNING = re.compile(r"buquet worker \S+$|moto_server ")

_PROMPT = re.compile(r"^(\w*)\$ (.*)\n", re.MULTILINE)
_ID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_SPAN = r"(?:\d+m )?\d+(?:\.\d+)? ?(?:ms|s|m)\b"
_VARYING = {
    "ID": _ID.pattern,
    "TIME": r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\dZ?",
    "WORKER": r"\S+-\d+-[0-9a-f]{6}\b",
    "by USER": r"by \S+@\S+",
    "WHEN": rf"in about {_SPAN}|in {_SPAN}|{_SPAN} ago|\bnow\b",
    "SPAN": _SPAN,
}


def words(text: str) -> list[str]:
    """The words of some output, with placeholders for what differs from run to run."""
    text = " ".join(text.split())
    for placeholder, pattern in _VARYING.items():
        text = re.sub(pattern, placeholder, text)
    return text.split()


class Terminal:
    """Runs one command after another, each on a pseudo-terminal of 100 columns."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._exports: list[str] = []
        self._process: subprocess.Popen[bytes] | None = None
        self._screen = -1
        self._printed = b""
        self.expected = ""

    @property
    def text(self) -> str:
        """The complete lines that the current command has printed."""
        return without_colours(self._printed.rpartition(b"\n")[0].decode())

    def type(self, command: str) -> None:
        assert self._process is None, "The last command is still running."
        if command.startswith("export "):
            self._exports.append(command)
            return
        environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "COLUMNS": "100",
            "TERM": "xterm-256color",
        }
        self._screen, side = pty.openpty()
        self._printed, self.expected = b"", ""
        self._process = subprocess.Popen(
            ["bash", "-euc", "\n".join([*self._exports, f"exec {command}"])],
            stdin=side,
            stdout=side,
            stderr=side,
            cwd=self._folder,
            env=environment,
            start_new_session=True,
        )
        os.close(side)

    def interrupt(self) -> None:
        assert self._process is not None
        os.killpg(self._process.pid, signal.SIGINT)

    def expect(self, output: str) -> None:
        """Wait for this output, after all that was expected of the command so far."""
        self.expected += output
        deadline = time.monotonic() + PATIENCE
        if excerpt := re.fullmatch(r"\.\.\.\n(.*)\n\.\.\.\n", output):
            while excerpt[1] not in self.text:
                assert self._read(deadline), self.text
            return
        expected = words(self.expected)
        while len(words(self.text)) < len(expected) and self._read(deadline):
            pass
        assert words(self.text)[: len(expected)] == expected, self.text

    def expect_end(self) -> None:
        """Wait for the command to succeed, without any further output."""
        if self._process is not None:
            deadline = time.monotonic() + PATIENCE
            while self._read(deadline):
                pass
            assert words(self.text) == words(self.expected), self.text
            assert self._process.wait(PATIENCE) == 0
            self.close()

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None
            os.close(self._screen)

    def _read(self, deadline: float) -> bool:
        """Read some more output. Return False at its end."""
        ready, _, _ = select.select([self._screen], [], [], max(deadline - time.monotonic(), 0))
        assert ready, f"Expected:\n{self.expected}\nBut it has only printed:\n{self.text}"
        piece = b""
        with suppress(OSError):  # how Linux tells that the other end is closed
            piece = os.read(self._screen, 65536)
        self._printed += piece
        return bool(piece)


class Terminals(ExitStack):
    """The terminals that a reader has open in a folder."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._open: dict[str, Terminal] = {}
        self._ids: dict[str, str] = {}  # the real id for each id on the page

    def play(self, block: str) -> None:
        """Run a block, and assert that it shows what the page does."""
        continued, *parts = _PROMPT.split(block)
        if continued.startswith("^C\n"):
            self._open["worker"].interrupt()
            self._expect("worker", continued.removeprefix("^C\n"))
            self._open["worker"].expect_end()
        elif continued:
            self._expect("worker", continued)
        for name, command, output in zip(parts[::3], parts[1::3], parts[2::3], strict=True):
            if name not in self._open:
                self._open[name] = Terminal(self._folder)
                self.callback(self._open[name].close)
            self._open[name].type(self._with_real_ids(command))
            self._expect(name, output)
            if not KEEPS_RUNNING.match(command):
                self._open[name].expect_end()

    def _expect(self, name: str, output: str) -> None:
        terminal = self._open[name]
        terminal.expect(output)
        for shown, real in zip(
            _ID.findall(terminal.expected), _ID.findall(terminal.text), strict=False
        ):
            assert self._ids.setdefault(shown, real) == real

    def _with_real_ids(self, command: str) -> str:
        for shown, real in self._ids.items():
            command = command.replace(shown[:8], real[:8])
        return command
