"""Real workers with default settings on simulated time, and a bucket 20 ms away.

python -m tests.fleet.fleet workers=64 rate=40 seconds=60

With `profile=aws`, `aws-slow` or `far`, they use the real `S3Store` instead: see cloud.py.
With `profile=sqlite`, they use the store in local.py.
With `profile=postgres` or `postgres-far`, they use the store in database.py.
"""

import json
import random
import sys
from collections import Counter
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from unittest import mock

from attrs import evolve

from buquet import Queue, StoreAccessDenied, Worker
from buquet.client.submit import build, insert
from buquet.core.keys import CONTROL, DOORBELL
from buquet.store import Conflict, MemoryStore
from buquet.store.journal import JOURNAL
from tests.fleet.cloud import Cloud
from tests.fleet.database import ROUND_TRIP_SECONDS, Database
from tests.fleet.local import Connection, Disk
from tests.simulation.engine import Process, SimClock
from tests.simulation.run import simulated
from tests.support.bucket import MemoryBucket

POLL_MAX = 5
CLAIM = 0.2
"""Seconds for the requests of a poll and a claim."""

PRICES = {"put": 5e-6, "list": 5e-6, "get": 4e-7}
MONTH = 30 * 86400


class Remote(MemoryBucket):
    """One process's view of the bucket. It counts requests, and drops entries as on S3."""

    def __init__(self, fleet, process, latency, denied=()):
        self.fleet, self.latency, self.denied = fleet, latency, denied
        keeps_journal = fleet.keeps_journal and not self.shares_commits
        super().__init__(SimClock(process), keeps_journal=keeps_journal)

    def _send(self, operation, *arguments, **options):
        self.fleet.calls[operation] += 1
        self.fleet.calls[f"doorbell {operation}"] += arguments[0] == DOORBELL
        self.fleet.calls[f"control {operation}"] += arguments[0] == CONTROL
        self.fleet.calls["record"] += operation == "put" and arguments[0].startswith(JOURNAL)
        self._travel()
        self.fleet.on_request(self, operation, *arguments, **options)
        if arguments[0] == DOORBELL and operation in self.denied:
            raise StoreAccessDenied(f"The store denies the {operation} of the doorbell.")
        response = getattr(self.fleet.bucket, operation)(*arguments, **options)
        self._travel()
        self.fleet.calls["refused"] += isinstance(response, Conflict)
        self.fleet.calls["keys"] += len(response) if operation == "list" else 0
        return response

    def _travel(self):
        if self.latency:
            self.clock.sleep(self.latency * self.fleet.chance.uniform(0.4, 0.6))

    def get(self, *arguments, **options):
        return self._send("get", *arguments, **options)

    def put(self, *arguments, **options):
        return self._send("put", *arguments, **options)

    def list(self, *arguments, **options):
        self._pending_deletes.flush_if_due()
        return self._send("list", *arguments, **options)

    def delete(self, keys):
        if keys:
            self._send("delete", keys)

    def delete_if(self, *arguments):
        return self._send("delete_if", *arguments)


class Fleet:
    """A producer, any number of workers, and what they have done."""

    keeps_journal = True
    """Whether the stores of new processes do. Those of 0.6 don't."""

    def __init__(self, engine, seed):
        self.engine, self.chance, self.calls = engine, random.Random(seed), Counter()
        self.arrivals = self.chance
        """The random source of the traffic."""
        process = Process(self.engine, "producer")
        self.bucket = MemoryStore(SimClock(process))
        self.queue = Queue(Remote(self, process, 0), chance=random.Random(seed))
        self.on_request = lambda store, operation, *arguments, **options: None
        self.latency = 0.02
        self.handler = self.handle
        self.processes, self.workers = [], []
        self.producers = []
        """Processes 20 ms away. If there are any, they submit the traffic."""
        self.waits = {}
        """By task id, in the order of their starts."""
        self.ran_on = Counter()
        self.submitted = self.ended = 0

    def store_for(self, process, denied=()):
        return Remote(self, process, self.latency, denied)

    def add_producers(self, count=1, *, doorbell=True, denied=()):
        """Add producers. `denied` has the requests for the doorbell that their policy lacks."""
        for _ in range(count):
            process = Process(self.engine, f"producer-{len(self.producers)}")
            store = self.store_for(process, denied)
            queue = Queue(store, chance=random.Random(process.name), doorbell=doorbell)
            self.producers.append((process, queue))

    def start(self, count=1, *, burst=False, **options):
        for _ in range(count):
            process, worker = self.add_worker(**options)
            self.engine.start(process, "main", partial(worker.run, burst=burst))

    def add_worker(self, *registries, types=("work",), limits=None, doorbell=True, **settings):
        """Return a new process, and its worker, which isn't running yet."""
        process = Process(self.engine, f"worker-{self.chance.getrandbits(32):08x}")
        store = self.store_for(process)
        queue = Queue(store, chance=random.Random(process.name), doorbell=doorbell)
        worker = Worker(queue, *registries, check=False, **settings)
        worker.settings = evolve(worker.settings, id=process.name)
        for task_type in types:
            worker.task(task_type, timeout_seconds=86400, **limits or {})(self.handler)
        self.processes.append(process)
        self.workers.append(worker)
        return process, worker

    def handle(self, seconds, context):
        self.waits[context.task.id] = (context.now() - context.task.available_at).total_seconds()
        self.ran_on[context.task.worker_id] += 1
        self.bucket.clock.sleep(seconds)
        self.ended += 1

    def submit(self, takes, task_type="work", **options):
        self.submitted += 1
        task = self.queue.submit(task_type, takes, **options)
        self.run(0.0005)
        return task.id

    def submit_batch(self, durations, task_type="work", **options):
        self.submitted += len(durations)
        items = [build.item(n, task_type, each, options) for n, each in enumerate(durations)]
        tasks = insert.store(self.queue.ledger, items)
        self.run(0.0005)
        return [task.id for task in tasks]

    def run(self, seconds):
        self.engine.run(self.engine.time + seconds)
        for failure in self.engine.failures:
            raise failure

    def finish(self, within=3600):
        """Run until every task has."""
        end = self.engine.time + within
        while self.ended < self.submitted and self.engine.time < end:
            self.run(0.05)
        assert self.ended == self.submitted

    def vary(self, seconds):
        return seconds * self.arrivals.uniform(0.5, 1.5)

    def traffic(self, rate, seconds, takes=0.25, **options):
        """Submit tasks at random moments."""
        end, ids = self.engine.time + seconds, []
        while rate and self.engine.time + (pause := self.arrivals.expovariate(rate)) < end:
            self.run(pause)
            if self.producers:
                self._submit_from_afar(ids, self.vary(takes), **options)
            else:
                ids.append(self.submit(self.vary(takes), **options))
        self.run(end - self.engine.time)
        return ids

    def _submit_from_afar(self, ids, takes, task_type="work", **options):
        process, queue = self.chance.choice(self.producers)
        self.submitted += 1
        submit = partial(queue.submit, task_type, takes, **options)
        self.engine.start(process, "submit", lambda: ids.append(submit().id))


class CloudFleet(Fleet):
    """A fleet on the real `S3Store`. Its traffic is the same whatever its workers do."""

    def __init__(self, engine, seed, profile):
        super().__init__(engine, seed)
        self.arrivals = random.Random(f"arrivals {seed}")
        self.cloud = Cloud(self, profile, seed)

    def store_for(self, process, denied=()):
        assert not denied, "a profile has no policies"
        return self.cloud.store(process)


class LocalFleet(Fleet):
    """A fleet on one machine, with a store that behaves like SQLite."""

    def __init__(self, engine, seed):
        super().__init__(engine, seed)
        self.bucket = Disk(self.bucket.clock)
        self.queue = Queue(self.bucket, chance=random.Random(seed))

    def store_for(self, process, denied=()):
        assert not denied, "a file has no policies"
        return Connection(self, process)


class DatabaseFleet(Fleet):
    """A fleet with a store that behaves like PostgreSQL."""

    def __init__(self, engine, seed, profile):
        super().__init__(engine, seed)
        self.arrivals = random.Random(f"arrivals {seed}")
        self.database = Database(self, profile, seed)
        store = self.database.store(Process(engine, "producer"), is_instant=True)
        self.queue = Queue(store, chance=random.Random(seed))

    def store_for(self, process, denied=()):
        assert not denied, "a table has no policies"
        return self.database.store(process)


@contextmanager
def new_fleet(seed=1, profile=None):
    with simulated() as engine:
        if profile is None:
            yield Fleet(engine, seed)
        elif profile == "sqlite":
            yield LocalFleet(engine, seed)
        elif profile in ROUND_TRIP_SECONDS:
            fleet = DatabaseFleet(engine, seed, profile)
            with mock.patch("buquet.store.patience._random", fleet.database.chance):
                yield fleet
        else:
            fleet = CloudFleet(engine, seed, profile)
            with fleet.cloud.serving():
                yield fleet


@contextmanager
def without_journal():
    """Have new fleets delete entries as 0.6 does: without records, and without waiting for more."""
    with (
        mock.patch.object(Fleet, "keeps_journal", False),
        mock.patch("buquet.store.bucket.ENTRY_DELETE_DELAY_SECONDS", 1),
        mock.patch("buquet.worker.claim.chores.MAX_ENTRY_DELETE_DELAY_SECONDS", 0),
    ):
        yield


def measure(workers, *, rate=0, seconds=60, takes=0.25, delay=0, backlog=0, batches=0, **options):
    """Return what a workload costs, submits included. Traffic is measured once it is flowing.

    It begins `warm` seconds after the workers. Its `producers` may lack the `doorbell`, or have
    some requests for it `denied`. Unless a worker `listens`, it has no doorbell either.
    """
    with new_fleet(options.pop("seed", 1), options.pop("profile", None)) as fleet:
        fleet.latency = options.pop("latency", fleet.latency)
        warm, doorbell = options.pop("warm", 65), options.pop("doorbell", True)
        denied, lead = options.pop("denied", ()), options.pop("lead", 5)
        threads = options.pop("threads", 8)
        listens = options.pop("listens", True)
        fleet.add_producers(options.pop("producers", 0), doorbell=doorbell, denied=denied)
        poll_max = timedelta(seconds=options.pop("poll_max", 5))
        for _ in range(backlog):
            fleet.submit(fleet.vary(takes), **options)
        for _ in range(batches):
            fleet.submit_batch([fleet.vary(takes) for _ in range(100)], **options)
        fleet.start(workers, threads=threads, poll_max=poll_max, doorbell=listens)
        begun, ids = fleet.engine.time, None
        if not fleet.submitted:
            options["delay"] = timedelta(seconds=delay)
            fleet.run(warm)
            fleet.traffic(rate, lead + delay + takes, takes, **options)
            fleet.calls.clear()
            ids = fleet.traffic(rate, seconds, takes, **options)
        calls = fleet.calls if ids is None else fleet.calls.copy()
        fleet.finish()
        busy = fleet.ended * takes / ((fleet.engine.time - begun) * workers * threads)
        fleet.run(0.2)
        dollars = sum(price * calls[name] for name, price in PRICES.items())
        found = {"busy": busy} if ids is None else {"month": dollars / seconds * MONTH}
        if waits := sorted(fleet.waits[each] for each in ids or fleet.waits):
            found |= {"million": dollars / len(waits) * 1e6}
            found |= {
                name: calls[name] / len(waits)
                for name in (*PRICES, "delete", "refused", "keys", "record")
            }
            found |= {"p50": waits[len(waits) // 2], "p99": waits[int(len(waits) * 0.99)]}
            found |= {"least share": min(fleet.ran_on[each.name] for each in fleet.processes)}
            found["least share"] *= workers / fleet.ended
        return found


if __name__ == "__main__":
    texts = dict(each.split("=") for each in sys.argv[1:])
    given = {name: text if name == "profile" else json.loads(text) for name, text in texts.items()}
    figures = {name: round(value, 3) for name, value in measure(**given).items()}
    sys.stdout.write(f"{json.dumps(figures)}\n")
