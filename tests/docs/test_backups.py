"""The recipes of the page on backups work as they are written."""

import re
import shlex
import sqlite3
import stat
import subprocess
from collections import Counter
from contextlib import closing
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
from typer.testing import CliRunner

from buquet import PermanentError, Worker, connect
from buquet.cli.app import app
from buquet.testing import FakeClock
from tests.docs.reading import ROOT, blocks

MOVING = ROOT / "docs" / "moving.md"


@pytest.fixture
def clock(tmp_path, monkeypatch, caplog):
    """The time of the site and of its commands, which run in an empty folder."""
    clock = FakeClock()
    caplog.set_level("WARNING", "buquet")  # so that it is restored after the commands
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("buquet.cli.session.connect", partial(connect, clock=clock))
    return clock


def follow(part):
    """Run the page's block that contains `part`. Return buquet's exit codes and warnings."""
    [block] = [block for block in blocks(MOVING, "sh") if part in block]
    results = []
    for line in block.splitlines():
        program, *arguments = shlex.split(line)
        if program == "buquet":
            results.append(CliRunner().invoke(app, arguments))
            if results[-1].exit_code and block.startswith("set -e"):
                break
        else:
            subprocess.run(["sh", "-c", line], check=True)
    return {result.exit_code for result in results}, "".join(result.stderr for result in results)


def work_for_a_day(queue, runs, *, is_failing=False):
    """Run a schedule, and a unique task more often than its key keeps tasks."""

    def handle(input, context):
        runs[context.task.task_type, context.task.available_at] += 1
        if input == "fail":
            raise PermanentError("The supplier is down.")

    worker = Worker(queue, check=False)
    for task_type in ("tick", "sync", "rare", "invoice"):
        worker.task(task_type)(handle)
    for number in range(12):
        queue.store.clock.advance(minutes=95)
        queue.schedules.plan()
        worker.drain()
        queue.submit("sync", "fail" if is_failing and number == 1 else "ok", unique="stock")


@pytest.mark.long
def test_a_week_of_backups_survives_the_loss_of_the_file(clock):
    runs = Counter()
    with connect("sqlite:///queue.db", clock=clock) as queue:
        queue.schedules.save("tick", "tick", every=timedelta(hours=5))
        invoice = queue.submit("invoice", delay=timedelta(days=7, hours=12))
        for day in range(7):
            if day in (0, 4):  # in between, only the source prunes this key
                for _ in range(4 - day):
                    queue.cancel(queue.submit("rare", unique="key").id)
                queue.submit("rare", unique="key")
            work_for_a_day(queue, runs, is_failing=True)
            clock.advance(hours=5)  # a run falls due that no sweep has planned yet
            assert follow("--older-than") == ({0}, "")
        queue.pause("email")
        follow("--older-than")
        lost = {task.id: task for task in queue.list()}
    with connect("sqlite:///backup.db", clock=clock) as backup:
        ticks = [task.id for task in backup.list(task_type="tick")]
    all_ticks = sum(task_type == "tick" for task_type, _ in runs)
    assert len(lost.keys() & ticks) < len(ticks) < all_ticks  # both sides have pruned

    for path in Path().glob("queue.db*"):
        path.unlink()
    clock.advance(hours=1)
    with connect("sqlite:///queue.db", clock=clock) as new:
        new.submit("sync", "after the loss", unique="stock")
    exit_codes, warnings = follow("--older-than")
    assert (exit_codes, "Deleted" in warnings) == ({1}, False)

    exit_codes, notice = follow("mv queue.db*")
    assert (exit_codes, notice.partition(".")[0]) == ({0}, "Paused: email")
    with connect("sqlite:///queue.db", clock=clock) as queue:
        assert {task_id: queue.get(task_id) for task_id in lost} == lost
        assert len(list(queue.list("failed"))) == 7
        assert {task.task_type for task in queue.list("pending")} == {"invoice", "sync"}
        assert "tick" in queue.schedules
        queue.resume("email")
        work_for_a_day(queue, runs)
        assert queue.get(invoice.id).status == "completed"
    assert set(runs.values()) == {1}
    assert follow("--older-than") == (
        {0},
        "buquet: warning: Deleted what the source no longer has: pause of email.\n",
    )


def test_a_read_only_snapshot_is_restored_and_stays_as_it_was(clock, caplog):
    with connect("sqlite:///queue.db", clock=clock) as queue:
        task = queue.submit("invoice")
    [statement] = re.findall('"(VACUUM INTO .*)"', MOVING.read_text())
    with closing(sqlite3.connect("queue.db")) as connection:
        connection.execute(statement)
    snapshot = Path("snapshot.db")
    snapshot.chmod(0o444)
    content = snapshot.read_bytes()

    assert follow("snapshot.db") == ({0}, "")

    assert not caplog.records
    assert Path("writable.db").stat().st_mode & stat.S_IWUSR  # root could restore it without
    assert snapshot.read_bytes() == content
    with connect("sqlite:///restored.db", clock=clock) as queue:
        assert queue.get(task.id) == task


@pytest.mark.parametrize("page", ["docs/moving.md", "examples/lambda/README.md"])
def test_a_move_to_lambda_begins_by_holding_its_workers(page):
    words = (ROOT / page).read_text().split()

    assert "reserved concurrency to 0 before" in " ".join(words)
