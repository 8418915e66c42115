"""Lists and counts are right in a queue of many pages, and cost what they show."""

import random
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from buquet import Limit, PermanentError, Queue, TaskStatus, Worker, connect
from buquet.client.query import candidates, counting
from buquet.client.query.by_sql import sql
from buquet.client.query.selection import Selection
from buquet.testing import FakeClock, FaultyStore
from tests.dashboard.browser import ids_on, open_page
from tests.released import RELEASES, restore
from tests.released.snapshots import load
from tests.support.helpers import shrink_pages
from tests.support.large_queue import FUNCTIONS, LargeQueue
from tests.support.workers import claim_task

pytestmark = pytest.mark.long

SIZES = {"ready": 3100, "scheduled": 60, "retrying": 55, "running": 3, "completed": 2100}
SIZES |= {"failed": 109, "expired": 60, "cancelled": 5, "archived": 1}


@pytest.fixture(scope="module")
def large() -> LargeQueue:
    return LargeQueue.of(FakeClock().now(), **SIZES)


@pytest.fixture(scope="module")
def file(large: LargeQueue, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Queue]:
    with Queue(large.in_sqlite(tmp_path_factory.mktemp("large") / "queue.db")) as queue:
        yield queue


@pytest.fixture
def bucket(large: LargeQueue) -> Queue:
    return Queue(FaultyStore(large.in_memory()))


def list_of(kind: str) -> str:
    is_waiting = kind in ("scheduled", "retrying")
    return f"/tasks?status=pending&only={kind}" if is_waiting else f"/tasks?status={kind}"


@pytest.mark.parametrize("cost", [0, 1000], ids=["lookups", "scan"])
@pytest.mark.parametrize("kind", ["pending", *list(SIZES)[1:]])
def test_first_pages_on_sqlite(
    large: LargeQueue, file: Queue, kind: str, cost: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sql, "SCANNED_ROWS_PER_LOOKUP", cost)

    assert ids_on(open_page(file, list_of(kind))) == large.ids[kind][:50]


@pytest.mark.parametrize("has_worker", [True, False])
@pytest.mark.parametrize("kind", ["pending", *list(SIZES)[1:-1]])
def test_first_pages_on_a_bucket(
    large: LargeQueue, bucket: Queue, kind: str, *, has_worker: bool
) -> None:
    if has_worker:
        bucket.ledger.workers.write(large.heartbeat(), None)

    page = open_page(bucket, list_of(kind))

    assert ids_on(page) == large.ids[kind][:50]
    assert "Search further" not in page.text
    assert len(bucket.store.calls) <= 150


def test_running_tasks_are_found_without_reading_pending_ones(
    large: LargeQueue, bucket: Queue
) -> None:
    assert {task.id for task in bucket.list("running")} == set(large.ids["running"])
    assert len(bucket.store.calls) < 40


def test_a_list_that_is_read_to_its_end_has_each_task_once(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    shrink_pages(monkeypatch)
    monkeypatch.setattr(candidates, "RECENT_TASKS_TO_LIST", 12)
    large = LargeQueue.of(clock.now(), **{kind: 1 + size // 10 for kind, size in SIZES.items()})
    bucket = Queue(large.in_memory())
    bucket.ledger.workers.write(large.heartbeat(), None)

    with Queue(large.in_sqlite(tmp_path / "queue.db")) as file:
        assert [task.id for task in file.list()] == large.ids[""]
    assert sorted(task.id for task in bucket.list()) == sorted(large.ids[""])


def test_an_old_task_is_found_on_sqlite_and_by_searching_further_on_a_bucket(
    large: LargeQueue, file: Queue, bucket: Queue
) -> None:
    old = file.get(large.ids["completed"][900])
    path = f"/tasks?status=completed&input={old.input['args'][0]}%22"

    assert ids_on(open_page(file, path)) == [old.id]
    page = open_page(bucket, path)
    assert "Nothing yet in the first" in page.text
    (further,) = (each["href"] for each in page.elements("a") if "further=" in each["href"])
    assert ids_on(open_page(bucket, further.removeprefix("/queue"))) == [old.id]


def test_the_overview_is_exact_on_sqlite(file: Queue) -> None:
    found, page = file.stats(), open_page(file, "").text
    backlog = found.unfinished["django:default"]

    assert (backlog.ready, backlog.scheduled, backlog.retrying, found.running) == (3100, 115, 55, 3)
    assert found.ended[TaskStatus.FAILED] == {"django:default": 109}
    assert [each.name for each in found.by_name] == sorted(FUNCTIONS)
    assert "Ready 3,100 " in page
    assert "Failed 109 " in page


def test_the_overview_of_a_bucket_marks_estimates(
    large: LargeQueue, bucket: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket.ledger.workers.write(large.heartbeat(), None)

    page = open_page(bucket, "").text

    assert len(bucket.store.calls) <= 150
    assert "Ready ~3,100 " in page
    assert "Failed ~1" in page
    assert "Expired 60 " in page
    monkeypatch.setattr(counting, "QUICK_COUNT_DUE_KEYS", 1000)
    assert "+ oldest" in open_page(bucket, "").text
    assert bucket.stats().unfinished["django:default"].ready == 3100


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.long) for n in (1, 2))])
def test_sql_stats_match_stats_from_reading_every_batch(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    chance = random.Random(seed)

    def options() -> dict[str, object]:
        delay = timedelta(seconds=chance.choice([0, 0, 30, 900]))
        return {"delay": delay, "ttl_seconds": chance.choice([None, None, 45, 200, 9000])}

    def fail(number: int) -> None:
        raise PermanentError("no") if number % 2 else OSError("again")

    with connect(path=tmp_path / "queue.db", clock=clock) as queue:
        worker = Worker(queue, check=False)
        worker.task("flaky", limit=Limit("api", concurrency=9, per=lambda each: each % 2))(fail)
        for number in range(40):
            kind, priority = chance.choice(["flaky", "mail"]), chance.choice([-100, 0, 1])
            given = [(kind, each, options()) for each in range(chance.choice([1, 1, 2, 11]))]
            first = queue.submit_many(given, priority=priority)[0]
            queue.submit(kind, number, unique=str(number), **options())
            chance.choice([queue.cancel, lambda each: claim_task(queue, each), str, str])(first.id)
            queue.submit_many([("last", 1, {"depends_on": first}), ("last", 2)][: number % 3])
            clock.advance(2)
        worker.drain()
        for _ in range(3):
            monkeypatch.setattr(counting, "MAX_EXACT_BATCHES", 1000)
            read = queue.stats()
            monkeypatch.setattr(counting, "MAX_EXACT_BATCHES", 0)
            assert queue.stats() == read
            clock.advance(50)


@pytest.mark.parametrize("body", [b"\xff{", b'{"requires":["flat-keys"],"tasks":[1,"x",{}]}'])
def test_a_damaged_batch_does_not_stop_sql(tmp_path: Path, clock: FakeClock, body: bytes) -> None:
    large = LargeQueue.of(clock.now(), retrying=120, failed=120)
    with Queue(large.in_sqlite(tmp_path / "queue.db")) as queue:
        for kind in ("retrying", "failed"):
            queue.store.put(f"tasks/{large.ids[kind][0]}.json", body)

        found = queue.stats()

        assert {name: each.retrying for name, each in found.unfinished.items()} == {
            "django:default": 119
        }
        assert found.ended[TaskStatus.FAILED] == {"django:default": 119}
        assert len(list(queue.list())) == 238


def test_a_list_says_when_it_has_seen_only_some_keys(
    large: LargeQueue, bucket: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(candidates, "READ_SHARE_OF_BUDGET", 0.99)

    page = open_page(bucket, "/tasks?status=completed")

    assert len(ids_on(page)) == 50
    assert "Only part of this queue was searched" in page.text
    further = open_page(bucket, "/tasks?status=completed&further=1")
    assert ids_on(further) == large.ids["completed"][:50]


@pytest.mark.parametrize("release", RELEASES)
def test_sql_stats_are_correct_for_queues_of_earlier_releases(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, release: str
) -> None:
    recorded = load("queues", release)
    store = restore.in_sqlite(recorded, restore.clock_of(recorded), tmp_path / "queue.db")
    with Queue(store) as queue:
        read = queue.stats()
        monkeypatch.setattr(counting, "MAX_EXACT_BATCHES", 0)

        assert queue.stats() == read


def test_tasks_that_were_just_submitted_do_not_hide_scheduled_ones(
    large: LargeQueue, bucket: Queue
) -> None:
    for _ in range(100):
        bucket.submit("mail")

    assert ids_on(open_page(bucket, list_of("scheduled"))) == large.ids["scheduled"][:50]


def test_sqlite_skips_newer_batches_without_reading_them(large: LargeQueue, file: Queue) -> None:
    until = file.get(large.ids[""][3000]).updated_at
    search = file.inspector.tasks(Selection.of({"until": until, "limit": 1}))

    assert [task.id for task in search] == [large.ids[""][3001]]
    assert search.examined == 1
