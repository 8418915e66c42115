"""0.12 doesn't know order keys, so it must leave such tasks and outbox rows alone."""

from buquet import Worker
from buquet.client import capture
from buquet.core.keys import BATCHES, ENDED, PAYLOADS, READY
from buquet.outbox import rows
from buquet.store import walk
from tests.released.code import released_package, run_program

OLD_FLEET = """
import sys
from datetime import datetime, timedelta, UTC
from buquet import Queue, Sweeper, Worker
from buquet.store.sqlite import SqliteStore
from buquet.testing import FakeClock

clock = FakeClock(datetime.now(UTC) + timedelta(days=9))
queue = Queue(SqliteStore(sys.argv[1].removeprefix("sqlite:///"), clock=clock))
worker = Worker(queue, check=False)
worker.task("show")(lambda input: print(input))
Sweeper(queue).sweep_once()
worker.drain()
queue.cancel_by_type("show")
queue.prune(older_than=timedelta(days=1))
"""

OLD_RELAY = """
import sys
from buquet import connect
from buquet.client.submit import insert
from buquet.outbox import rows

queue = connect(sys.argv[1])
row = rows.Row(1, queue.now(), "default", "show", "", sys.argv[2], "", None)
try:
    insert.store(queue.ledger, [rows.decode(row, queue.intake)[0]])
except TypeError as error:
    print(error)
"""


def objects(queue):
    prefixes = (BATCHES, READY, ENDED, PAYLOADS)
    keys = [each.key for prefix in prefixes for each in walk(queue.store, prefix)]
    return {key: queue.store.get(key).body for key in keys}


def test_0_12_neither_runs_nor_changes_ordered_tasks(queue, url):
    queue.cancel(queue.submit("show", "x" * 100_000, order_key="key", idempotency_key="a").id)
    queue.submit_many([("show", number) for number in range(40)], order_key="key", ttl=3600)
    before = objects(queue)
    queue.submit("show", "plain")

    printed = run_program(released_package("aedc7271"), OLD_FLEET, url)

    assert printed == "plain"
    assert before.items() <= objects(queue).items()
    worker, ran = Worker(queue), []
    worker.task("show")(lambda input: ran.append(input))  # noqa: PLW0108
    worker.drain()
    assert ran == list(range(40))


def test_0_12_refuses_to_forward_only_the_rows_with_an_order_key(queue, url):
    def forward(order_key):
        item = capture.capture(queue, ("show", 1, {"order_key": order_key})).item
        columns, _ = rows.encode(item, queue.now())
        return run_program(released_package("aedc7271"), OLD_RELAY, url, columns["call"])

    assert "Unknown option 'order_key'" in forward("key")
    assert not list(queue.list())
    assert forward(None) == ""
    assert len(list(queue.list())) == 1
