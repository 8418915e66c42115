"""Fixtures that run commands on the SQLite queue at `url`."""

import logging
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from subprocess import PIPE
from typing import Any
from unittest.mock import patch

import pytest
from typer.testing import CliRunner

from buquet.cli.app import app
from tests.support.commands import WORKER_MODULE


@pytest.fixture
def cli(url: str) -> Iterator[Callable[..., Any]]:
    """Run a command in this process, on the queue; the result has exit_code, stdout, stderr."""
    level = logging.getLogger("buquet").level

    def run(*args: str, input: str | bytes | None = None) -> Any:
        return CliRunner().invoke(app, list(args), input=input, env={"BUQUET_URL": url})

    yield run
    logging.getLogger("buquet").setLevel(level)


@pytest.fixture
def environment(url: str) -> dict[str, str]:
    """The environment for a process of its own."""
    # UTC, so that what a test says of local time holds everywhere.
    return {**os.environ, "BUQUET_URL": url, "TZ": "UTC", "COLUMNS": "80"}


@pytest.fixture
def process(environment: dict[str, str], tmp_path: Path) -> Callable[..., Any]:
    """Run a command in a process of its own, in the folder of the queue."""

    def run(*args: str, env: dict[str, str] | None = None, **options: Any) -> Any:
        return subprocess.run(
            [sys.executable, "-m", "buquet", *args],
            env=environment | (env or {}),
            timeout=60,
            check=False,
            **{"text": True, "cwd": tmp_path, "stdout": PIPE, "stderr": PIPE} | options,
        )

    return run


@pytest.fixture
def command(
    environment: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., Any]]:
    """Run a command in this process, in the folder of the queue: for what needs no process.

    A worker logs to `caplog` here, not to stderr.
    """
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    known = set(sys.modules)

    def run(*args: str, env: dict[str, str] | None = None) -> Any:
        with patch.dict(os.environ):  # a command exports its URL to the application
            return CliRunner().invoke(app, list(args), env=environment | (env or {}))

    yield run
    for name in set(sys.modules) - known:
        if str(tmp_path) in str(getattr(sys.modules[name], "__file__", "")):
            del sys.modules[name]


@pytest.fixture
def worker_module(tmp_path: Path) -> str:
    """A module `jobs` with a worker, in the folder of the queue."""
    (tmp_path / "jobs.py").write_text(WORKER_MODULE)
    return "jobs:worker"
