"""Runs the code of a released commit, or of the work tree, in a process of its own."""

import atexit
import io
import os
import shutil
import subprocess
import sys
import zipfile
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp

import pytest

from tests.released import RELEASES

HERE = Path(__file__).parent
ROOT = HERE.parent.parent


def unpack(commit, folder, *other_paths):
    """Put the package `buquet` of a commit into a folder, and return that folder."""
    command = ["git", "archive", "--format=zip", commit, "buquet", *other_paths]
    archive = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    with zipfile.ZipFile(io.BytesIO(archive)) as files:
        files.extractall(folder)
    return Path(folder)


@cache
def _unpacked(commit):
    """Once for all tests, so that its modules are compiled only once."""
    # A forked `Process` drops its exit handlers, and would thereby delete a `TemporaryDirectory`.
    folder = mkdtemp(prefix=f"buquet-{commit}-")
    atexit.register(shutil.rmtree, folder)
    return unpack(commit, folder)


def released_package(commit):
    """Return a folder with the package of a release. Skip the test if the checkout lacks it.

    Put the folder on PYTHONPATH, and start Python with `-P` or outside the repository. Otherwise
    the package in the current directory wins.
    """
    assert commit in RELEASES, f"{commit} is not a release."  # a typo must not become a skip
    command = ["git", "rev-parse", "--quiet", "--verify", f"{commit}^{{commit}}"]
    if (
        not (ROOT / ".git").exists()
        or subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 1
    ):
        pytest.skip(f"This checkout lacks the released commit {commit}. Fetch the full history.")
    return _unpacked(commit)


def record(recorder, package=ROOT):
    """Run a recorder of this package with the `buquet` in a folder; return what it prints."""
    ignored = ("BUQUET_", "DJANGO_", "FLASK_", "PROMETHEUS_")
    environment = {key: value for key, value in os.environ.items() if not key.startswith(ignored)}
    with TemporaryDirectory() as folder:
        return subprocess.run(
            [sys.executable, "-m", f"tests.released.{recorder}"],
            cwd=folder,
            env=environment | {"PYTHONPATH": f"{package}{os.pathsep}{ROOT}"},
            stdout=subprocess.PIPE,
            text=True,
            timeout=150,
            check=True,
        ).stdout


def run_program(package, program, *arguments):
    command = [sys.executable, "-c", program, *arguments]
    return subprocess.check_output(command, cwd=package, text=True).strip()
