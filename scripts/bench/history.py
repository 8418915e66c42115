"""What lists and reports take among many finished tasks, and among a tenth as many.

That is CPU time on SQLite, and requests in a bucket.
"""

import re
from collections.abc import Callable, Iterator
from datetime import date, timedelta
from functools import partial
from hashlib import sha256
from importlib.metadata import version
from pathlib import Path
from time import process_time
from typing import Any
from wsgiref.util import setup_testing_defaults

from buquet import Queue, Worker
from buquet.core import codec, index, keys
from buquet.dashboard import Dashboard, Viewer
from buquet.store import Change, MemoryStore, walk
from buquet.store.sqlite import SqliteStore
from buquet.testing import FakeClock
from scripts.bench.figures import Beside, Figure, at_most, ratios
from scripts.bench.settings import Settings, folder
from tests.support.bucket import BucketView

TASKS = 300_000
TASKS_PER_DAY = 500
DAY = timedelta(days=1)


def last_50(queue: Queue, **filters: Any) -> object:
    return [task.id for task in queue.list(limit=50, **filters)]


def of_a_day(queue: Queue, **filters: Any) -> object:
    return [task.id for task in queue.list(since=queue.now() - DAY, **filters)]


def page(queue: Queue, path: str, query: str = "") -> object:
    def require_success(status: str, _headers: object) -> None:
        if not status.startswith("200"):
            raise RuntimeError(f"The dashboard has answered {path} with {status}.")

    environ = {"PATH_INFO": f"/queue{path}", "SCRIPT_NAME": "", "QUERY_STRING": query}
    setup_testing_defaults(environ)
    return b"".join(Dashboard(queue, viewer=lambda _: Viewer("bench"))(environ, require_success))


QUESTIONS: dict[str, Callable[[Queue], object]] = {
    "the last 50": last_50,
    "the last 50 expired": partial(last_50, status="expired"),
    "the last 50 of a type": partial(last_50, task_type="mail"),
    "a header within a day": partial(of_a_day, with_headers={"user": "7"}),
    "the dashboard's list": partial(page, path="/tasks"),
    "the dashboard's report of a day": partial(page, path="/report", query="since=1d"),
}


def measure(settings: Settings) -> Iterator[Figure]:
    """Ask each question of both files, in turns, and then of both buckets."""
    days = max(settings.sized(TASKS) // TASKS_PER_DAY // 10, 1)
    with (
        folder() as where,
        filled(where / "few", days) as few,
        filled(where / "many", 10 * days) as many,
    ):
        for name, ask in QUESTIONS.items():
            pairs = [(_cpu_ms(ask, few), _cpu_ms(ask, many)) for _ in range(settings.runs)]
            yield _figure(f"{name}: CPU time", "ms", days * TASKS_PER_DAY, pairs)
    days = max(days // 3, 2)  # the bucket is in memory
    young, old = filled_bucket(days), filled_bucket(10 * days)
    for name, ask in QUESTIONS.items():
        pairs = [(_requests(ask, young), _requests(ask, old))]
        yield _figure(f"{name}, in a bucket", "requests", days * TASKS_PER_DAY, pairs)


def _requests(ask: Callable[[Queue], object], bucket: MemoryStore) -> float:
    view = BucketView(bucket)
    ask(Queue(view))
    return float(view.requests.total())


def _cpu_ms(ask: Callable[[Queue], object], queue: Queue) -> float:
    ask(queue)  # for imports and caches
    begun = process_time()
    ask(queue)
    return 1000 * (process_time() - begun)


def _figure(what: str, unit: str, fewer: int, pairs: list[tuple[float, float]]) -> Figure:
    measured = partial(Beside, who="buquet", version=version("buquet"), unit=unit)
    few = measured(how=f"among {fewer:,}", runs=tuple(pair[0] for pair in pairs))
    many = measured(how=f"among {10 * fewer:,}", runs=tuple(pair[1] for pair in pairs))
    return Figure(what=what, unit="x", runs=ratios(many, few), aim=at_most(2), beside=(few, many))


def filled(path: Path, days: int) -> Queue:
    """Return a queue in which one day of single tasks has repeated itself, up to the present."""
    clock = FakeClock()
    day = _run_one_day(clock)
    store = SqliteStore(path, clock=clock)
    for age in reversed(range(days)):
        store.commit_many([_moved_back(body, age, clock) for body in day])
    queue = Queue(store)
    queue.submit("mail", {"user": 7}, delay=DAY)
    return queue


def filled_bucket(days: int) -> MemoryStore:
    """Return the same tasks as in `filled`, each with its record in the journal."""
    clock = FakeClock()
    day = _run_one_day(clock)
    end = clock.now()
    clock = FakeClock(end - (days + 1) * DAY)
    view = BucketView(bucket := MemoryStore(clock))
    for age in reversed(range(days)):
        for body in day:
            change = _moved_back(body, age, clock)
            clock.advance(max((change.modified or end) - clock.now(), timedelta(0)))
            bucket.commit(change)
            entry = index.entry_of(codec.decode_batch(change.body, change.key))
            view.entry_journal.record([entry.key])
    Queue(bucket).submit("mail", {"user": 7}, delay=DAY)
    return bucket


def _run_one_day(clock: FakeClock) -> list[str]:
    """Return the batches of a day's tasks. Of twenty, one ends in each way but completion."""
    queue = Queue(MemoryStore(clock))
    worker = Worker(queue)
    for name in ("mail", "mail_digest"):
        worker.task(name)(lambda input: input["user"])
    for number in range(TASKS_PER_DAY):
        clock.advance(DAY.total_seconds() / TASKS_PER_DAY)
        input = None if number % 20 == 0 else {"user": number}
        name = "mail_digest" if number % 3 else "mail"
        task = queue.submit(name, input, max_retries=0, headers={"user": str(number)})
        if number % 20 == 1:
            queue.mark_expired(task.id)
        elif number % 20 == 2:
            queue.cancel(task.id)
        worker.drain()
        if number % 20 == 3:
            queue.archive(task.id)
    found = queue.store.get_many([listed.key for listed in walk(queue.store, keys.BATCHES)])
    bodies = [stored.body.decode() for stored in found.values()]
    return sorted(bodies, key=lambda body: body.partition('"created_at"')[2])


def _moved_back(body: str, days: int, clock: FakeClock) -> Change:
    """Return the write of a batch with another id, whose times are some days earlier."""
    old_id = codec.loads(body)["id"]
    new_id = sha256(f"{old_id} {days}".encode()).hexdigest()[:8] + old_id[8:]
    body = body.replace(old_id, new_id)
    body = re.sub(
        r"\d{4}-\d\d-\d\d(?=T)", lambda found: str(date.fromisoformat(found[0]) - days * DAY), body
    )
    key = keys.batch_key(new_id)
    batch = codec.decode_batch(body.encode(), key)
    return Change(
        key,
        body.encode(),
        None,
        add=tuple(index.entries(batch)),
        is_durable=False,
        begun=clock.monotonic(),
        modified=batch.tasks[0].updated_at,
    )
