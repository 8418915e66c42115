"""A simulated fleet whose tasks share a limit."""

from bisect import bisect_left
from collections import Counter, defaultdict
from datetime import timedelta

from buquet import Limit, Worker
from buquet.client.submit import insert
from buquet.core.slots import Holder, LimitRecord
from buquet.handlers.limit import LimitKey
from buquet.ledger.limit_records import SavedLimit

ONE_EACH = Limit("sync", concurrency=1, per="key")


class Limited:
    """A fleet whose tasks have a limit, and what they did."""

    def __init__(self, fleet):
        self.fleet, self.limit = fleet, None
        self.running, self.most, self.starts = Counter(), Counter(), defaultdict(list)
        self.limit_writes, self.read = 0, set()
        fleet.handler, fleet.on_request = self._handle, self._note

    def declare(self, limit, types=("work",)):
        self.limit, producer = limit, Worker(self.fleet.queue)
        for name in types:
            producer.task(name, limit=limit)(self._handle)

    def start(self, count, **settings):
        self.fleet.start(count, limits={"limit": self.limit}, **settings)

    def submit(self, count, takes=0.25, key="a", **options):
        return [self.fleet.submit({"key": key, "takes": takes}, **options) for _ in range(count)]

    def submit_batch(self, count, takes=0.25):
        queue = self.fleet.queue
        self.fleet.submitted += count
        insert.store(
            queue.ledger, [queue.intake.item("work", {"key": "a", "takes": takes}, {})] * count
        )

    def _handle(self, input, context):
        key = input.get("key")
        self.starts[key].append(self.fleet.engine.time)
        self.running[key] += 1
        self.most[key] = max(self.most[key], self.running[key])
        self.fleet.handle(input["takes"], context)
        self.running[key] -= 1

    def _note(self, store, operation, key, *_, **__):
        self.limit_writes += operation == "put" and key.startswith("limits/")
        if operation == "get" and key.startswith(("tasks/", "ready/")):
            self.read.add(key)

    def span(self, key="a"):
        return self.starts[key][-1] - self.starts[key][0]

    def most_within(self, seconds):
        starts = self.starts["a"]
        return max(bisect_left(starts, at + seconds) - place for place, at in enumerate(starts))


def fill(limited, keys, seconds):
    """Have another worker spend the rate of each key, and hold its slot for a time."""
    queue = limited.fleet.queue
    now = queue.ledger.now()
    holders = (Holder("other", 1, now + timedelta(seconds=seconds)),)
    for key in range(keys):
        record = LimitRecord(holders=holders, last_start=now.timestamp() - 10)
        queue.ledger.limits.write(
            LimitKey(limited.limit, str(key)).key, SavedLimit(record, None), record
        )
