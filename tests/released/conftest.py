"""Fixtures that run the code of earlier releases."""

import os
import subprocess
import sys

import pytest

from tests.released.code import released_package


@pytest.fixture
def old(tmp_path):
    def evaluate(commit, expression):
        script = f"import buquet; queue = buquet.connect(path='queue.db'); print({expression})"
        return subprocess.run(
            [sys.executable, "-c", script],
            env=os.environ | {"PYTHONPATH": str(released_package(commit))},
            cwd=tmp_path,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        ).stdout.strip()

    return evaluate


@pytest.fixture
def queue(sqlite_queue):
    return sqlite_queue
