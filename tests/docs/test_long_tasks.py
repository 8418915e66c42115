"""The import of the page on long tasks, taken word for word, loses no row when it is cut off."""

import sqlite3
from contextlib import closing

import pytest

from buquet import RetryableError, Worker, WorkerStopping, connect
from tests.docs.reading import ROOT, blocks
from tests.support.helpers import wait_until

ROWS = 100
CUT_AT = 23


@pytest.mark.long
@pytest.mark.parametrize("cut", ["stop", "error"])
def test_an_import_that_is_cut_off_ends_with_every_row(tmp_path, cut):
    page = {"__name__": "page"}
    exec(blocks(ROOT / "docs/long-tasks.md", "python")[0], page)
    database = sqlite3.connect(tmp_path / "site.db", check_same_thread=False)
    database.execute("CREATE TABLE rows (number PRIMARY KEY)")
    attempts = []

    @page["tasks"].middleware
    def session(context):
        """Commit at the end and roll back on an exception, as many sites do."""
        attempts.append(context)
        with database:
            yield

    def import_row(number):
        database.execute("INSERT INTO rows VALUES (?)", [number])
        if number == CUT_AT and len(attempts) == 1:
            if cut == "error":
                raise RetryableError("deadlock", delay=0)
            first.stop()
            wait_until(lambda: is_stopping(attempts[0]))

    page.update(import_row=import_row, commit=database.commit)
    with closing(database), connect(path=tmp_path / "queue.db") as queue:
        first = Worker(queue, page["tasks"])
        task = page["import_rows"].submit(ROWS)
        first.run(burst=True)
        Worker(queue, page["tasks"]).run(burst=True)

        assert queue.get(task.id).status == "completed"
        assert database.execute("SELECT count(*) FROM rows").fetchone() == (ROWS,)
    resumed_at = [each.task.last_progress.data for each in attempts[1:]]
    assert resumed_at == [CUT_AT + 1 if cut == "stop" else CUT_AT]


def is_stopping(context):
    try:
        context.raise_if_stopping()
    except WorkerStopping:
        return True
    return False
