"""Running a command in this process, on a terminal or on other real files."""

import os
import pty
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir, redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from typing import TextIO
from unittest.mock import patch

import pytest
from typer.main import get_command

from buquet.cli.app import app


def run_with(
    environment: dict[str, str], *args: str, stdout: TextIO | None, stderr: TextIO | None
) -> int:
    """Run a command with these streams, where None is a closed stream; return its exit code."""
    with (
        patch.dict(os.environ, environment, clear=True),
        redirect_stdout(stdout),
        redirect_stderr(stderr),
        pytest.raises(SystemExit) as end,
    ):
        get_command(app).main(list(args))
    return end.value.code


def on_terminal(
    environment: dict[str, str], *args: str, width: int = 80, folder: Path | None = None
) -> str:
    """Run a command with a terminal as its stdout and stderr; return what appears on it."""
    main, side = pty.openpty()
    env = environment | {"COLUMNS": str(width), "TERM": "xterm-256color"}
    env = {name: value for name, value in env.items() if name != "NO_COLOR"}
    with ThreadPoolExecutor(1) as pool, chdir(folder or "."):
        shown = pool.submit(_read_to_end, main)
        with os.fdopen(side, "w", encoding="utf-8") as screen:
            code = run_with(env, *args, stdout=screen, stderr=screen)
    assert code == 0, shown.result()
    return shown.result()


def _read_to_end(terminal: int) -> str:
    shown = b""
    with suppress(OSError):  # how Linux tells that the other end is closed
        while piece := os.read(terminal, 65536):
            shown += piece
    os.close(terminal)
    return shown.decode()


def without_colours(text: str) -> str:
    return re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", text)
