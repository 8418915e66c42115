"""The `postgres` group: workers under load, and polls after many tasks."""

import sys
from collections.abc import Iterator
from statistics import median
from time import perf_counter

import psycopg

from buquet import Queue, Worker, connect
from scripts.bench import postgres_load
from scripts.bench.figures import Figure
from scripts.bench.settings import Settings
from tests.support.postgres import Postgres, postgres_programs, postgres_server

FINISHED_TASKS = 100_000
POLLS_PER_RUN = 50

TASKS_PER_STEP = 1000

# The same writes as for single tasks, in bulk: the submit, the claim, the result and the cleanup.
STEP = """
CREATE TEMPORARY TABLE ids AS SELECT gen_random_uuid() AS id FROM generate_series(1, {count});
INSERT INTO buquet_queue.buquet SELECT '{entry}' || id, body, etag, now() FROM ids, sample;
INSERT INTO buquet_queue.buquet
    SELECT 'tasks/' || id || '.json', body, etag, now() FROM ids, sample;
UPDATE buquet_queue.buquet SET etag = 'finished'
    WHERE key = ANY(ARRAY(SELECT 'tasks/' || id || '.json' FROM ids));
DELETE FROM buquet_queue.buquet WHERE key = ANY(ARRAY(SELECT '{entry}' || id FROM ids));
"""


def run_one_task(server: Postgres, url: str) -> str:
    """Run a task, keep its object in the table `sample`, and return the key that its entry had."""
    with connect(url) as queue:
        queue.submit("mail", {"to": "ann@example.org"})
        [entry] = queue.store.list("ready/0")
        worker = Worker(queue)
        worker.task("mail")(len)
        worker.run(burst=True)
    server.run(
        url,
        "CREATE TABLE sample AS SELECT body, etag FROM buquet_queue.buquet "
        "WHERE key LIKE 'tasks/%'",
    )
    return entry.key


def add_finished_tasks(server: Postgres, url: str, entry: str, count: int) -> None:
    """Leave the live and dead rows of this many single tasks in the table."""
    for done in range(0, count, TASKS_PER_STEP):
        server.run(url, STEP.format(entry=entry, count=min(TASKS_PER_STEP, count - done)))


def measure(settings: Settings) -> Iterator[Figure]:
    """Run both parts of the group."""
    if postgres_programs() is None:
        print("postgres is left out. Install Debian's package postgresql.", file=sys.stderr)
        return
    yield from measure_polls(settings)
    yield from postgres_load.measure(settings)


def measure_polls(settings: Settings) -> Iterator[Figure]:
    """Time a listing of the whole index, which is a worker's most expensive poll."""
    count = settings.sized(FINISHED_TASKS)
    with postgres_server() as server, connect(server.url()) as queue:
        url = server.url()
        entry = run_one_task(server, url)
        server.run(url, "ALTER TABLE buquet_queue.buquet SET (autovacuum_enabled = false)")
        yield _polls(queue, settings, "in a new queue")

        add_finished_tasks(server, url, entry, count)
        yield _polls(queue, settings, f"after {count:,} tasks, with no vacuum at all")
        server.run(url, "VACUUM ANALYZE buquet_queue.buquet")
        yield _polls(queue, settings, f"after {count:,} tasks and a vacuum")

        with psycopg.connect(url) as forgotten:
            forgotten.execute("SELECT txid_current()")
            add_finished_tasks(server, url, entry, count // 10)
            yield _polls(queue, settings, f"after {count // 10:,} tasks in an open transaction")
            add_finished_tasks(server, url, entry, count - count // 10)
            yield _polls(queue, settings, f"after {count:,} tasks in an open transaction")
        yield _polls(queue, settings, "once that transaction has ended")
        server.run(url, "VACUUM ANALYZE buquet_queue.buquet")
        yield _polls(queue, settings, "after the next vacuum")


def _polls(queue: Queue, settings: Settings, when: str) -> Figure:
    def milliseconds() -> float:
        started_at = perf_counter()
        queue.store.list("ready/")
        return 1000 * (perf_counter() - started_at)

    runs = [median(milliseconds() for _ in range(POLLS_PER_RUN)) for _ in range(settings.runs)]
    return Figure(what=f"a poll {when}", unit="ms", runs=tuple(runs))
