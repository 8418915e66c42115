"""The shell examples of the pages on the command line and on SQLite run."""

import pytest

from buquet import connect
from tests.docs.reading import ROOT, blocks
from tests.docs.running import run_block
from tests.docs.terminals import Terminals

pytestmark = pytest.mark.long

CLI = ROOT / "docs" / "cli.md"
SQLITE = ROOT / "docs" / "sqlite.md"


def test_first_commands_print_the_documented_output(tmp_path):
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
