"""Fills a store with very many tasks quickly, by writing their objects directly."""

import random
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from datetime import datetime, timedelta
from functools import cached_property, partial
from pathlib import Path
from sqlite3 import connect

from attrs import define, field

from buquet import Queue, RetryPolicy, Task, WorkerRecord
from buquet.client.submit import build
from buquet.clock import EPOCH
from buquet.core import codec, index, keys, transitions
from buquet.core.transitions import Facts
from buquet.store import MemoryStore, Stored
from buquet.store.sqlite import SqliteStore
from buquet.testing import FakeClock

WORKER = "web-1-4711-3eaf65"
FUNCTIONS = (
    "shop.orders.tasks.send_confirmation_email",
    "shop.orders.tasks.sync_inventory",
    "reports.tasks.build_monthly_statement",
)
ERROR = "ConnectionError: no route to host smtp.example.org"
DAY = timedelta(days=1)


def _claim(task: Task, facts: Facts) -> Task:
    return transitions.claim(task, facts, lease_id="lease", lease_expires_at=facts.now + DAY)


LIVES: Mapping[str, tuple[Callable[[Task, Facts], Task], ...]] = {
    "ready": (),
    "scheduled": (),
    "retrying": (_claim, partial(transitions.retry, error=ERROR)),
    "running": (_claim,),
    "completed": (_claim, partial(transitions.complete, output=None)),
    "failed": (_claim, partial(transitions.fail, error=ERROR)),
    "cancelled": (transitions.cancel,),
    "expired": (transitions.mark_expired,),
    "archived": (transitions.cancel, transitions.archive),
}
OPTIONS = {
    "scheduled": {"delay": DAY},
    "retrying": {"retry_policy": RetryPolicy(86400, max_seconds=86400, jitter=0)},
}


@define
class LargeQueue:
    """The objects of a queue whose tasks were submitted over the twenty hours before `now`."""

    now: datetime
    objects: list[tuple[str, datetime, bytes]] = field(factory=list)
    ids: dict[str, list[str]] = field(factory=lambda: defaultdict(list))
    """The ids of the tasks of each kind and status, and of all under "", last changed first."""

    @classmethod
    def of(cls, now: datetime, batch_size: int = 1, **batches: int) -> LargeQueue:
        """Make so many batches of each kind in `LIVES`."""
        made, chance = cls(now), random.Random(1)
        kinds = [kind for kind, number in batches.items() for _ in range(number)]
        chance.shuffle(kinds)
        step = timedelta(hours=20) / len(kinds)
        for number, kind in enumerate(kinds, 1):
            made.objects += made._batch(kind, now - number * step, batch_size, chance)
        made.objects.sort()
        return made

    def _batch(
        self, kind: str, end: datetime, size: int, chance: random.Random
    ) -> Iterator[tuple[str, datetime, bytes]]:
        at = end - timedelta(seconds=2 * len(LIVES[kind]))
        call = {"task": chance.choice(FUNCTIONS), "args": [f"order-{len(self.objects)}"]}
        items = [build.item(0, "django:default", call, OPTIONS.get(kind))] * size
        facts = Facts(now=at, by="ann@web-1")
        batch = build.batch(items, build.terms_of(items, at), facts, chance.getrandbits(128))
        for step in LIVES[kind]:
            facts = Facts(now=facts.now + timedelta(seconds=2), by=WORKER, tail="0123abcd")
            batch = transitions.change_tasks(batch, facts, partial(step, facts=facts))
        for name in {kind, str(batch.tasks[0].status), ""}:
            self.ids[name] += [task.id for task in reversed(batch.tasks)]
        body = codec.encode_batch(batch)
        for key in index.entries(batch):
            yield key, end, body if "_first_" in key else b""
        if LIVES[kind]:
            yield keys.batch_key(batch.id), end, body

    def heartbeat(self) -> WorkerRecord:
        """Return the record of the worker that has done all this."""
        return WorkerRecord(
            id=WORKER,
            host="web-1",
            pid=4711,
            threads=8,
            task_types=("django:default",),
            started_at=self.now - DAY,
            heartbeat_at=self.now,
            lease_expires_at=self.now + DAY,
            running=tuple(self.ids["running"]),
            names=dict.fromkeys(self.ids["running"], "django:default"),
        )

    def in_memory(self) -> MemoryStore:
        """Return a store that, like a bucket, knows the times of objects only to the second."""
        store = MemoryStore(FakeClock(self.now))
        store._objects, store._keys = self._stored.copy(), list(self._stored)
        return store

    @cached_property
    def _stored(self) -> dict[str, tuple[Stored, datetime]]:
        return {
            key: (Stored(body, '"large"'), modified.replace(microsecond=0))
            for key, modified, body in self.objects
        }

    def in_sqlite(self, path: Path) -> SqliteStore:
        """Return a store in a new file."""
        store = SqliteStore(path, clock=FakeClock(self.now))
        Queue(store).pause()  # creates the table
        Queue(store).resume()
        rows = ((key, (at - EPOCH) // timedelta.resolution, body) for key, at, body in self.objects)
        with closing(connect(path)) as connection, connection:
            connection.executemany("INSERT INTO buquet_objects VALUES (?, 'etag', ?, ?)", rows)
        return store
