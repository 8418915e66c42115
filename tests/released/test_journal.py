"""0.6 knows no journal. Its programs work on a bucket with one, and lists miss none of its work."""

import json
import os
import subprocess
import sys
from datetime import timedelta

import pytest

from buquet import Worker, connect
from buquet.client.query.journal_reader import whole_since
from buquet.store import journal
from tests.released.code import released_package
from tests.support.processes import await_true, end, worker_process

APP = """
from buquet import Worker, connect

worker = Worker(connect(), poll_max=1)
worker.task("old")(lambda input: input)
"""


@pytest.fixture
def environment(seaweed, tmp_path):
    (tmp_path / "app.py").write_text(APP)
    package = str(released_package("390e16cd"))
    return os.environ | seaweed.env | {"PYTHONPATH": package, "BUQUET_URL": seaweed.url()}


@pytest.fixture
def queue(seaweed, environment):
    """Return a queue whose journal has records, and is whole."""
    with connect(environment["BUQUET_URL"], endpoint_url=seaweed.endpoint) as queue:
        worker = Worker(queue, check=False)
        worker.task("new")(lambda input: input)
        queue.submit_many([("new", None)] * 3, batch_size=1)
        worker.drain()
        queue.store.flush()
        day_ago = queue.now() - timedelta(days=1)
        queue.store.put(journal.START_KEY, day_ago.isoformat().encode())
        assert queue.store.list(journal.JOURNAL)
        assert whole_since(queue.store, queue.workers()) == day_ago
        yield queue


def test_lists_sweeps_prunes_and_copies_of_0_6_work_beside_a_journal(queue, environment, tmp_path):
    def run(*arguments):
        command = [sys.executable, "-m", "buquet", *arguments]
        done = subprocess.run(
            command, env=environment, cwd=tmp_path, capture_output=True, text=True, check=True
        )
        assert "journal" not in done.stdout + done.stderr
        return done.stdout

    late = queue.submit("new", ttl=0)
    ids = {task.id for task in queue.list()}

    run("sweep", "--full")
    run("prune", "--older-than", "1d")
    run("copy", environment["BUQUET_URL"], f"sqlite:///{tmp_path}/copy.db")

    assert set(run("list", "--fields", "id").split()) == ids
    assert json.loads(run("status", late.id, "--json"))["status"] == "expired"
    with connect(path=tmp_path / "copy.db") as copy:
        assert {task.id for task in copy.list()} == ids


@pytest.mark.parametrize("stop", ["terminate", "kill"])
def test_a_list_has_the_tasks_of_a_worker_of_0_6(queue, environment, tmp_path, stop):
    since = queue.now()
    # A bucket's times have whole seconds, so tasks of one second may be listed in any order.
    await_true(lambda: queue.now() > since + timedelta(seconds=2))

    def check():
        assert [each.id for each in queue.list("completed", "old", since=since)] == [task.id]
        assert next(queue.list()).id == task.id

    with worker_process(environment, "app:worker", folder=tmp_path) as process:
        task = queue.wait(queue.submit("old").id, timeout=60)
        await_true(lambda: not list(queue.ledger.entries()))
        check()

        getattr(process, stop)()
        end(process)

    check()
