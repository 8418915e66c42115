"""Lists and counts on PostgreSQL equal those on SQLite, and take few statements."""

import sqlite3
import tracemalloc
from contextlib import closing, contextmanager
from datetime import timedelta

import psycopg
import pytest

from buquet import Queue, Worker, connect
from buquet.client.query import counting
from buquet.client.query.in_bulk import queries
from buquet.clock import EPOCH
from buquet.store.journal import START_KEY
from buquet.store.postgres import PostgresStore
from tests.dashboard.browser import ids_on, open_page
from tests.support.helpers import work

ODD_TEXTS = [
    "é",
    "ÄÖ",
    '"q"',
    "100%",
    "a_b",
    "C:\\new",
    "a\0b",
    "{table} $1",
    "'); DROP TABLE buquet --",
]
ORDERS = 600
MAX_STATEMENTS = 40
HOUR = timedelta(hours=1)


@contextmanager
def counting_statements(url):
    statements = []
    with closing(PostgresStore(url, on_request=statements.append)) as store:
        yield Queue(store), statements


@contextmanager
def sqlite_copy(url, path):
    """Yield a SQLite queue with the same rows."""
    with connect(f"sqlite:///{path}") as copy, psycopg.connect(url) as source:
        copy.store.put("created", b"")
        rows = source.execute("SELECT key, body, etag, modified FROM buquet_queue.buquet")
        with closing(sqlite3.connect(path)) as file, file:
            file.executemany(
                "INSERT INTO buquet_objects (key, body, etag, modified) VALUES (?, ?, ?, ?)",
                ((*row, (at - EPOCH) // timedelta.resolution) for *row, at in rows),
            )
        yield copy


def ship(input):
    order, note = input["order"], input["note"]
    if order % 3 == 0:
        raise ValueError(f"Card {order} declined: {note[:50]}")


@pytest.fixture(scope="module")
def history(postgres, tmp_path_factory):
    """The URL of a queue whose oldest tasks are unusual, and its copy on SQLite."""
    url = postgres.create_database()
    with connect(url) as queue:
        queue.store.put(START_KEY, EPOCH.isoformat().encode())
        for text in ODD_TEXTS:
            queue.submit("ship", {"order": 0, "note": text}, headers={"by": text}, max_retries=0)
        queue.submit("ship", {"order": 7, "note": ""}, ttl=0.001)
        for order in range(ORDERS):
            input = {"order": order, "note": "large " * 12_000 if order % 10 == 7 else ""}
            queue.submit("ship", input, headers={"user": str(order)}, max_retries=0)
        worker = Worker(queue)
        worker.task("ship")(ship)
        work(worker)
        pending = queue.submit_many([("later", {"order": n}) for n in range(1100)], batch_size=1)
        queue.archive(queue.cancel(pending[8].id).id)
        queue.submit("later", {"order": 1050}, idempotency_key="has an object")
    with sqlite_copy(url, tmp_path_factory.mktemp("copy") / "queue.db") as copy:
        yield url, copy


def assert_same_list(history, **filters):
    url, sqlite = history
    with counting_statements(url) as (queue, statements):
        found = list(queue.list(**filters))
    expected = list(sqlite.list(**filters))

    assert expected
    assert {task.id for task in found} == {task.id for task in expected}
    assert [task.updated_at for task in found] == [task.updated_at for task in expected]
    assert len(statements) <= MAX_STATEMENTS


@pytest.mark.parametrize(
    "filters",
    [
        {"with_headers": {"user": "7"}},
        {"input": {"order": 7}},
        {"input": {"order": 107}},
        {"input": {"order": 1050}, "status": "pending"},
        {"input": "LARGE"},
        {"input": "order", "status": "completed"},
        {"error": "card 3 DECLINED"},
        {"error": "declined", "status": "failed"},
        {"status": ["failed", "expired"]},
        {"status": "expired"},
        {"status": "archived"},
        {"task_type": "shi*"},
    ],
    ids=str,
)
def test_search_returns_what_sqlite_returns(history, filters):
    assert_same_list(history, **filters)


@pytest.mark.parametrize("text", ODD_TEXTS, ids=ascii)
def test_search_text_is_only_data(history, text):
    assert_same_list(history, status="failed", with_headers={"by": text})
    assert_same_list(history, status="failed", input={"note": text})
    assert_same_list(history, status="failed", error=text.lower())


@pytest.mark.parametrize("bound", ["since", "until"])
def test_search_by_time_returns_what_sqlite_returns(history, bound):
    [task] = history[1].list(with_headers={"user": "200"})

    assert_same_list(history, status="completed", **{bound: task.updated_at})


def test_dashboard_searches_and_reports_on_the_whole_queue(history):
    url, sqlite = history
    [oldest] = sqlite.list(with_headers={"user": "1"})

    with counting_statements(url) as (queue, statements):
        assert ids_on(open_page(queue, "/tasks?header=user%3D1")) == [oldest.id]
        assert "In total, 1,711 tasks" in open_page(queue, "/report").text
        assert "~1,100" not in open_page(queue, "").text
    assert len(statements) <= 3 * MAX_STATEMENTS


def test_counts_are_exact_with_2000_unfinished_batches(url, queue, tmp_path):
    queue.submit_many([("mail", n) for n in range(4000)], batch_size=2, ttl=24 * HOUR)
    started = queue.submit_many([("started", n) for n in range(100)])
    queue.cancel_many([task.id for task in started[10:]])
    queue.submit_many([("late", 1, {"ttl": 0.001}), ("late", 2)])
    queue.submit_many([("scheduled", 1, {"delay": HOUR}), ("scheduled", 2)])

    with counting_statements(url) as (counted, statements):
        stats = counted.stats()

    assert (stats.is_estimate, stats.unfinished["started"].ready) == (False, 10)
    assert len(statements) <= MAX_STATEMENTS
    with sqlite_copy(url, tmp_path / "queue.db") as sqlite:
        assert stats.by_name == sqlite.stats().by_name


@pytest.fixture
def decoded_sizes(monkeypatch):
    """Lower the limits for exact counts, and note the size of each batch that a count decodes."""
    sizes = []

    def read_batches(*arguments, read=queries.read_batches):
        for batch, size in read(*arguments):
            sizes.append(len(batch.tasks) if batch else 0)
            yield batch, size

    monkeypatch.setattr(queries, "read_batches", read_batches)
    monkeypatch.setattr(counting, "MAX_EXACT_BATCHES", 2)
    monkeypatch.setattr(queries, "MAX_DECODED_TASKS", 20)
    return sizes


@pytest.mark.parametrize(
    ("options", "is_estimate"), [({}, False), ({"delay": HOUR}, True), ({"ttl": 240}, True)]
)
def test_a_count_does_not_download_a_large_backlog(queue, decoded_sizes, options, is_estimate):
    queue.submit_many([("mail", n) for n in range(100)], batch_size=10, **options)

    stats = queue.stats()

    assert (stats.is_estimate, stats.unfinished["mail"].pending) == (is_estimate, 100)
    assert sum(decoded_sizes) == 0


def test_a_count_stops_reading_when_many_batches_have_changed(queue, decoded_sizes):
    tasks = queue.submit_many([("mail", n) for n in range(100)], batch_size=10)
    queue.cancel_many([task.id for task in tasks[::10]])

    stats = queue.stats()

    assert (stats.is_estimate, stats.unfinished["mail"].pending) == (True, 100)
    assert sum(decoded_sizes) == 30


@pytest.mark.usefixtures("decoded_sizes")
def test_a_few_batches_are_counted_exactly_whatever_their_size(queue):
    queue.submit_many([("mail", n) for n in range(100)], batch_size=50, delay=HOUR)

    assert not queue.stats().is_estimate


def test_list_does_not_hold_all_large_batches_in_memory(queue, monkeypatch):
    monkeypatch.setattr("buquet.store.postgres.bulk_reads.MAX_BYTES_PER_READ", 500_000)
    monkeypatch.setattr("buquet.client.query.sort_buffer.MAX_HELD_BYTES", 500_000)
    tasks = queue.submit_many([("mail", "x" * 60_000)] * 200)
    queue.cancel_many([task.id for task in tasks])

    tracemalloc.start()
    try:
        count = sum(1 for _ in queue.list(status="cancelled"))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert count == 200
    assert peak < 200 * 60_000 / 2


def test_search_skips_damaged_batches_and_inputs(queue, caplog):
    broken, lost, good = (queue.submit("mail", "large " * 12_000) for _ in range(3))
    queue.store.put(f"tasks/{broken.id}.json", b"large \xff")
    queue.store.delete(each.key for each in queue.store.list(f"payloads/{lost.id}"))

    assert [task.id for task in queue.list(input="large")] == [good.id]
    assert all(f"Skipping batch {task.id}" in caplog.text for task in (broken, lost))
