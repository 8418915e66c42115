"""The shell examples of the pages on the command line and on SQLite run."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from buquet import connect
from tests.docs.reading import ROOT, blocks
from tests.docs.terminals import Terminals

CLI = ROOT / "docs" / "cli.md"
SQLITE = ROOT / "docs" / "sqlite.md"


def run_block(page, part, folder):
    """Run the one `sh` block of a page that contains `part`."""
    (commands,) = [each for each in blocks(page, "sh") if part in each]
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    ours = {"PATH": path, "PYTHONPATH": str(ROOT), "BUQUET_URL": "sqlite:///queue.db"}
    run = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", commands],
        cwd=folder,
        env=os.environ | ours,
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )
    assert run.returncode == 0, run.stderr
    return run.stdout


def test_the_first_commands_show_what_the_page_does(tmp_path):
    (block,) = blocks(CLI, "console")

    with Terminals(tmp_path) as terminals:
        terminals.play(block)


def test_a_pipe_chains_two_submits_and_counts_the_ready_tasks(tmp_path):
    (tmp_path / "report.json").write_text("{}")

    run_block(CLI, "--depends-on -", tmp_path)

    with connect(path=tmp_path / "queue.db") as queue:
        tasks = {task.task_type: task for task in queue.list()}
    assert list(tasks["parse"].depends_on) == [tasks["fetch"].id]
    assert run_block(CLI, "awk", tmp_path) == "1\n"


@pytest.mark.parametrize(
    ("page", "part"), [(CLI, "schedule add"), (SQLITE, "buquet compact")], ids=["cli", "sqlite"]
)
def test_commands_that_build_on_each_other_succeed(page, part, tmp_path):
    with connect(path=tmp_path / "queue.db") as queue:
        queue.submit("job")

    run_block(page, part, tmp_path)
