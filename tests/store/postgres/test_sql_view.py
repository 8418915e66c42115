"""The manual's view with one row for each task."""

import psycopg
from psycopg.rows import dict_row

from buquet import Registry, Worker
from tests.docs.reading import ROOT, blocks_under
from tests.support.helpers import raising, work

VIEW, EXAMPLE = blocks_under(ROOT / "docs/postgres.md", "Querying tasks with SQL", "sql")


def select(url, query):
    with psycopg.connect(url, row_factory=dict_row) as connection:
        connection.execute(VIEW)
        rows = connection.execute(query).fetchall()
        connection.rollback()
        return rows


def test_view_shows_each_task_once(url, queue):
    queue.submit_many([("mail", {"to": "Zoë"}), ("mail", 2)], headers={"user": "7"})
    [entry] = queue.store.list("ready/0")
    first_version = queue.store.get(entry.key).body
    queue.submit("charge", max_retries=0)
    worker = Worker(queue)
    worker.task("mail")(lambda input: [input])
    worker.task("charge")(raising(ValueError("declined")))
    work(worker)
    queue.store.flush()
    queue.store.put(entry.key, first_version)  # as after a crash
    queue.cancel(queue.submit("mail", idempotency_key="one").id)
    queue.submit("django:default", {"task": "shop.ship", "args": [], "kwargs": {}})
    registry = Registry(other_queues=["bulk"])
    registry.bind(queue)
    registry.task("send")(lambda to: None).using(queue_name="bulk").submit("ann")

    for row in select(url, "SELECT * FROM buquet_queue.buquet_tasks"):
        task = queue.get(row["id"])
        del row["written_at"]
        assert (row.pop("headers") or {}) == task.headers
        assert row == {name: getattr(task, name) for name in row}
    assert [tuple(row.values()) for row in select(url, EXAMPLE)] == [
        ("charge", "failed", 1),
        ("mail", "cancelled", 1),
        ("mail", "completed", 2),
        ("send", "pending", 1),
        ("shop.ship", "pending", 1),
    ]


def test_view_replaces_only_characters_that_postgres_refuses(url, queue):
    queue.submit("mail", ["\0\0", "\\u0000", "\\\0", "😀"], max_retries=0)
    queue.submit("large", "x" * 70_000)
    worker = Worker(queue)
    worker.task("mail")(raising(ValueError("\udc80")))
    work(worker)

    large, odd = select(url, "SELECT * FROM buquet_queue.buquet_tasks ORDER BY name")

    assert odd["input"] == ["\ufffd\ufffd", "\\u0000", "\\\ufffd", "😀"]
    assert (odd["status"], large["input"]) == ("failed", None)
