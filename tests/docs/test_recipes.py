"""Each recipe, taken word for word and without the others, does what it promises."""

import itertools
import logging
import re
import socket
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from buquet import PermanentError, Queue, RescheduleError, RetryPolicy, Worker
from buquet.store import MemoryStore
from buquet.store.prices import price_of
from buquet.testing import FakeClock
from tests.docs.reading import ROOT, blocks_in
from tests.support.bucket import Bucket
from tests.support.helpers import wait_until
from tests.support.marks import heavy
from tests.support.ports import refusing_port

PAGE = (ROOT / "docs/recipes.md").read_text("utf-8")
OPENING, *RECIPES = PAGE.split("\n## ")
RECIPES += (ROOT / "docs/limits.md").read_text("utf-8").split("\n## ")[1:]


@pytest.fixture
def follow(tmp_path, monkeypatch):
    """Run the recipe with a given title on SQLite, and return its names."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BUQUET_URL", "sqlite:///queue.db")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    names = {"__name__": "recipe"}

    def run(title, **replaced):
        (recipe,) = [text for text in RECIPES if text.startswith(title)]
        exec("\n".join(blocks_in(recipe, "python")), names)
        names.update(replaced)
        return SimpleNamespace(**names)

    exec("\n".join(blocks_in(OPENING, "python")), names)
    with names["queue"]:
        yield run


@pytest.fixture
def server():
    """A listening socket, on which the test itself responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(30)
        yield listener


@contextmanager
def running(worker):
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(worker.run)
        try:
            yield
        finally:
            worker.stop()
        run.result()


def test_a_user_sees_own_tasks_that_are_unfinished_or_recent(follow):
    clock = FakeClock()
    queue = Queue(MemoryStore(clock))
    recipe = follow("A user's own tasks", queue=queue)
    recipe.tasks.bind(queue)
    export = recipe.export_orders.using(headers={"user": "7"})
    export.submit("old")
    export.using(delay=86400).submit("waiting")
    Worker(queue, recipe.tasks).run(burst=True)
    clock.advance(hours=2)
    export.submit("recent")
    export.using(headers={"user": "77"}).submit("another's")
    Worker(queue, recipe.tasks).run(burst=True)

    found = [(task.input["year"], task.status) for task in recipe.tasks_of(7)]

    assert found == [("recent", "completed"), ("waiting", "pending")]


@pytest.mark.long
@pytest.mark.parametrize("row", [0, 1, heavy(2)])
def test_a_list_of_own_tasks_costs_what_the_table_says(follow, row):
    line = re.findall(r"^\| \d.*", PAGE, re.MULTILINE)[row]
    *counts, dollars = re.findall(r"[\d.]+", line.replace(",", ""))
    recent, lists, gets = map(int, counts)
    bucket = Bucket()
    queue = bucket.queue()
    worker = bucket.worker(queue)
    for count in (20, recent):
        bucket.clock.advance(hours=2)
        for _ in range(count):
            queue.submit("ok")
            worker.drain()  # each has a record of its own, as on a quiet queue
            bucket.clock.advance(seconds=1)
    for _ in range(10):
        queue.submit("export", headers={"user": "7"})
    recipe = follow("A user's own tasks", queue=(viewer := bucket.queue()))
    viewer.store.requests.clear()

    assert len(recipe.tasks_of(7)) == 10

    requests = viewer.store.requests
    assert requests == {"list": lists, "get": gets}
    assert f"{1000 * price_of(requests):.2f}" == dollars


@pytest.mark.long
def test_a_group_is_counted_and_cancelled_while_it_runs(follow):
    recipe = follow("Tracking and cancelling a group")
    other = recipe.send_letter.using(headers={"group": "june"}).submit("ann@example.org")
    passes = threading.Semaphore(20)

    @recipe.tasks.middleware
    def hold_all_but_the_first(context):
        if context.task.id != other.id and not passes.acquire(blocking=False):
            wait_until(context.is_cancellation_requested)
            context.raise_if_cancelled()
        yield

    with running(recipe.worker):
        wait_until(lambda: recipe.count_group("may", recipe.began_at)["completed"] == 20)
        recipe.cancel_group("may")
        recipe.queue.wait([task.id for task in (other, *recipe.letters)], timeout=30)

    assert recipe.count_group("may", recipe.began_at) == {"completed": 20, "cancelled": 230}
    assert recipe.queue.get(other.id).status == "completed"


CRAWL = "A callback for a group that grows"
HOME = "https://example.org/"
SITE = {
    HOME: [HOME, "a", "a", "b"],
    "a": [HOME, "b", "c"],
    "b": ["a", "c"],
    "c": ["d"],
    "d": ["e", HOME],
    "e": ["c"],
}
"""The links of each page, with cycles, a repeated link and pages that are found twice."""


def crawl(recipe, *, raises=lambda context: None):
    """Finish the crawl, and return the pages' statuses as each run of the callback saw them.

    Each page is held until no join can run, so a callback that doesn't wait for it comes early.
    `raises` returns the exception, if any, with which an attempt fails after it has submitted.
    """
    queue = recipe.queue
    seen = []
    runs = itertools.count()

    @recipe.tasks.middleware
    def watch(context):
        if next(runs) > 100:
            raise PermanentError("The crawl doesn't end.")
        if context.task.name == "recipe.visit":
            queue.pause("recipe.visit")
        if context.task.name == "recipe.crawl_finished":
            pages = [task for task in queue.list() if task.name == "recipe.visit"]
            seen.append(sorted((page.input["url"], page.status) for page in pages))
        yield
        if error := raises(context):
            raise error

    @recipe.tasks.on_retry
    def skip_the_wait(task):
        queue.run_now(task.id)

    recipe.worker.drain()
    while queue.paused():
        queue.resume("recipe.visit")
        for task in [each for each in queue.list("pending") if each.reschedule_count]:
            skip_the_wait(task)
        recipe.worker.drain()
    assert not list(queue.list(["pending", "running"]))
    return seen


def test_callback_runs_once_after_crawl_with_cycles(follow):
    recipe = follow(CRAWL, fetch_links=SITE.get)

    seen = crawl(recipe)

    assert seen == [[(url, "completed") for url in sorted(SITE)]]


def test_callback_runs_once_if_pages_and_joins_are_retried_after_submitting(follow):
    recipe = follow(CRAWL, fetch_links=SITE.get)

    def fail_first_attempt(context):
        if context.attempt == 1 and context.task.name != "recipe.crawl_finished":
            return ConnectionError()
        return None

    seen = crawl(recipe, raises=fail_first_attempt)

    assert seen == [[(url, "completed") for url in sorted(SITE)]]


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (PermanentError(), "failed"),
        (ConnectionError(), "completed"),
        (RescheduleError(delay_seconds=0), "completed"),
    ],
)
def test_callback_waits_for_children_that_only_a_failed_attempt_submitted(follow, error, status):
    links = SITE.copy()  # a retry finds that the page has lost its links
    recipe = follow(CRAWL, fetch_links=lambda url: links.pop(url, []))
    errors = {"c": error}

    seen = crawl(recipe, raises=lambda context: errors.pop(context.task.input.get("url"), None))

    assert seen == [[(url, status if url == "c" else "completed") for url in sorted(SITE)]]


def test_crawl_continues_when_failed_join_is_replayed(follow):
    recipe = follow(CRAWL, fetch_links=SITE.get)
    errors = [PermanentError()]

    @recipe.tasks.middleware
    def fail_first_join(context):
        if context.task.name == "recipe.join_pages" and errors:
            raise errors.pop()
        yield

    seen = crawl(recipe)
    assert seen == []

    (join,) = recipe.queue.list("failed")
    recipe.queue.replay(join.id)
    recipe.worker.drain()

    assert seen == [[(url, "completed") for url in sorted(SITE)]]


@pytest.mark.long
@pytest.mark.parametrize("failures", [0, 1])
def test_tasks_share_a_write_and_complete_only_after_it_succeeds(follow, failures):
    calls, written, returned_early = [], set(), []

    def wait_for_every_thread(seconds):
        wait_until(lambda: len(recipe.gathered) >= 4)

    def insert_rows(rows):
        calls.append(rows)
        if len(calls) <= failures:
            raise ConnectionError
        written.update(rows)

    recipe = follow("Many tasks per call", sleep=wait_for_every_thread, insert_rows=insert_rows)

    @recipe.tasks.middleware
    def check_row_is_written(context):
        yield
        if context.task.input["row"] not in written:
            returned_early.append(context.task.id)

    save = recipe.save_row.using(retry_policy=RetryPolicy(0.01))
    ids = [task.id for task in save.submit_many([{"row": row} for row in range(12)])]
    with recipe.writer, running(Worker(recipe.queue, recipe.tasks, threads=4)):
        ended = recipe.queue.wait(ids, timeout=30)

    assert not returned_early
    assert {task.status for task in ended} == {"completed"}
    assert [len(rows) for rows in calls] == [4] * (3 + failures)
    attempts = {task.input["row"]: task.attempt for task in ended}
    assert attempts == Counter(row for rows in calls for row in rows)


@pytest.mark.long
def test_row_that_arrives_during_a_write_waits_for_the_next_write(follow):
    is_writing = threading.Event()

    def insert_rows(rows):
        if rows != ["first"]:
            raise PermanentError
        is_writing.set()
        wait_until(lambda: recipe.gathered)

    recipe = follow("Many tasks per call", insert_rows=insert_rows)

    with recipe.writer, running(recipe.worker):
        first = recipe.save_row.submit("first")
        assert is_writing.wait(30)
        late = recipe.save_row.submit("late")
        ended = recipe.queue.wait([first.id, late.id], timeout=30)

    assert [task.status for task in ended] == ["completed", "failed"]


def test_tasks_that_run_together_each_get_their_own_log_lines(follow, monkeypatch):
    monkeypatch.setattr(logging.getLogger("myapp"), "handlers", [])  # another test runs this page
    recipe = follow("A task's log lines")
    together = threading.Barrier(2)

    @recipe.tasks.task("greet", max_retries=1, retry_policy=RetryPolicy(0.01))
    def greet(name):
        together.wait(30)
        recipe.logger.getChild("mail").info("Hello %s", name)
        raise ConnectionError

    ids = {name: greet.submit(name).id for name in ("Ann", "Zoë")}
    with running(recipe.worker):
        recipe.logger.info("outside a task")
        recipe.queue.wait(ids.values(), timeout=30)

    logs = {path.stem: path.read_text("utf-8") for path in recipe.LOGS.iterdir()}
    assert logs == {
        ids[name]: f"attempt 1: Hello {name}\nattempt 2: Hello {name}\n" for name in ids
    }


@pytest.mark.long
@pytest.mark.parametrize("backlog", ["import_row", "send_newsletter"])
def test_small_tenant_overtakes_backlog_which_then_gets_every_thread(follow, backlog):
    recipe = follow("Fairness between tenants")
    inputs = {"import_row": {"customer_id": 1, "row": 1}, "send_newsletter": {"address": "a"}}
    getattr(recipe, backlog).submit_many([inputs[backlog]] * 1000)
    small = recipe.import_row.submit(2, 1)
    held_ids = []
    has_passed = threading.Event()

    @recipe.tasks.middleware
    def hold_the_backlog(context):
        if context.task.id != small.id:
            held_ids.append(context.task.id)
            has_passed.wait(60)
        yield

    with running(recipe.worker):
        assert recipe.queue.wait(small.id, timeout=30).status == "completed"
        wait_until(lambda: len(held_ids) == recipe.worker.settings.threads)
        has_passed.set()


def test_a_coroutine_is_cancelled_cleans_up_and_is_retried(follow, server):
    recipe = follow("A coroutine with a timeout")
    check = recipe.check_server.using(max_retries=1, retry_policy=RetryPolicy(0.01))

    with running(recipe.worker):
        answered = check.submit(*server.getsockname())
        with server.accept()[0] as connection:
            connection.sendall(b"ready\n")
        assert recipe.queue.wait(answered.id, timeout=30).result() == "ready\n"

        ignored = check.submit(*server.getsockname(), seconds=0.2)
        with server.accept()[0] as connection:
            assert connection.recv(1) == b""  # closed by the coroutine
        ignored = recipe.queue.wait(ignored.id, timeout=30)

    assert (ignored.status, ignored.attempt) == ("failed", 2)
    assert ignored.last_error.startswith("TimeoutError")


def test_retries_wait_as_listed(follow):
    recipe = follow("Custom retry delays")
    waits = {}

    @recipe.tasks.on_retry
    def skip_the_wait(task):
        waits[task.attempt] = round((task.available_at - task.updated_at).total_seconds())
        recipe.queue.run_now(task.id)

    with refusing_port() as port, running(recipe.worker):
        task = recipe.call_webhook.submit(f"http://127.0.0.1:{port}", "paid")
        task = recipe.queue.wait(task.id, timeout=30)

    assert waits == recipe.WAITS
    assert task.status == "failed"
    assert "Connection refused" in task.last_error


@pytest.mark.parametrize("response", [b"HTTP/1.0 200 OK\r\n\r\n", b""], ids=["up", "down"])
def test_monitor_is_notified_only_of_completed_runs(follow, server, monkeypatch, response):
    recipe = follow("A cron monitor")
    monkeypatch.setenv("MONITOR_URL", f"http://127.0.0.1:{server.getsockname()[1]}/nightly")
    recipe.worker.task("other")(lambda _: None)
    recipe.worker.declare_schedules()
    recipe.queue.schedules.disable("nightly_export")  # the test may run at three
    failing = recipe.queue.schedules.trigger("nightly_export")
    completing = recipe.queue.schedules.trigger("nightly_export")
    other = recipe.queue.submit("other")

    @recipe.tasks.middleware
    def fail_one_run(context):
        if context.task.id == failing.id:
            raise PermanentError
        yield

    with running(recipe.worker):
        with server.accept()[0] as connection:
            assert connection.recv(4096).startswith(b"GET /nightly ")
            connection.sendall(response)
        ended = recipe.queue.wait([failing.id, completing.id, other.id], timeout=30)

    assert [task.status for task in ended] == ["failed", "completed", "completed"]
    server.settimeout(0)
    with pytest.raises(BlockingIOError):
        server.accept()
