"""The shell examples of the pages on the command line and on SQLite run."""

from datetime import UTC, datetime, timedelta

import pytest

from buquet import connect
from buquet.testing import FakeClock
from tests.docs.reading import ROOT, blocks
from tests.docs.running import run_block
from tests.docs.terminals import Terminals

pytestmark = pytest.mark.long

CLI = ROOT / "docs" / "cli.md"
SQLITE = ROOT / "docs" / "sqlite.md"
OPERATIONS = ROOT / "docs" / "operations.md"

JOBS = """
from buquet import Worker, connect

worker = Worker(connect())
worker.task("send_invoice")(lambda number: None)
worker.queue.on_expired(lambda task: print("too late"))
"""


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


def test_steps_after_a_long_outage(tmp_path):
    (tmp_path / "jobs.py").write_text(JOBS)
    clock = FakeClock(datetime.now(UTC) - timedelta(days=3))
    with connect(path=tmp_path / "queue.db", clock=clock) as queue:
        marked_on_friday = queue.mark_expired(queue.submit("send_invoice", -1).id)
        for number in range(600):
            queue.submit("send_invoice" if number < 5 else "login_code", number, ttl=60)

    assert "595" in run_block(OPERATIONS, "# the late", tmp_path)
    assert run_block(OPERATIONS, "buquet sweep", tmp_path).count("too late") == 600
    assert "595" in run_block(OPERATIONS, "buquet resubmit", tmp_path)
    run_block(OPERATIONS, "buquet prune", tmp_path)

    with connect(path=tmp_path / "queue.db") as queue:
        assert sorted(task.input for task in queue.list("pending")) == [0, 1, 2, 3, 4]
        assert marked_on_friday.id not in {task.id for task in queue.list()}


@pytest.mark.parametrize(
    ("page", "part"), [(CLI, "schedule add"), (SQLITE, "buquet compact")], ids=["cli", "sqlite"]
)
def test_commands_that_build_on_each_other_succeed(page, part, tmp_path):
    with connect(path=tmp_path / "queue.db") as queue:
        queue.submit("job")

    run_block(page, part, tmp_path)
