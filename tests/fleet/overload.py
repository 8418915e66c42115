"""Sends a fleet more tasks than its threads or its store can take."""

import threading
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple
from unittest import mock

from buquet import StoreError, SubmitUnclear, Worker
from buquet.client.submit import insert
from tests.fleet.fleet import new_fleet

SPIKE_SECONDS = 30


class Start(NamedTuple):
    at: float
    task: object
    running: int
    """How many tasks the fleet was running, including this one."""


class App:
    """An app with one function, and a log of its starts. `options` are those of the function."""

    def __init__(self, fleet, workers=1, *, options=None, **settings):
        self.fleet = fleet
        self.starts = []
        fleet.handler = self._handle
        Worker(fleet.queue).task("work", **options or {})(self._handle)
        fleet.start(workers, limits=options, **settings)
        fleet.run(5)

    def _handle(self, given, context):
        running = len(self.starts) - self.fleet.ended + 1
        self.starts.append(Start(self.fleet.engine.time, context.task, running))
        self.fleet.handle(given["takes"], context)

    def traffic(self, rate, seconds, *, takes=0.25, size=1, tenants=5, **options):
        """Submit batches of `size` at random moments, and return the ids of their tasks.

        If the fleet has producers, the submits load its store too, and the ids arrive later.
        """
        fleet = self.fleet
        ids = []
        end = fleet.engine.time + seconds
        while fleet.engine.time + (pause := fleet.arrivals.expovariate(rate / size)) < end:
            fleet.run(pause)
            tenant = fleet.arrivals.randrange(tenants)
            inputs = [{"takes": fleet.vary(takes), "tenant": tenant} for _ in range(size)]
            items = [fleet.queue.intake.item("work", each, options) for each in inputs]
            if fleet.producers:
                process, queue = fleet.arrivals.choice(fleet.producers)
                fleet.engine.start(process, "submit", partial(self._submit, queue, items, ids))
            else:
                self._submit(fleet.queue, items, ids)
        fleet.run(end - fleet.engine.time)
        return ids

    def _submit(self, queue, items, ids):
        self.fleet.submitted += len(items)
        with suppress(StoreError, SubmitUnclear):  # an overloaded store refuses some
            ids.extend([task.id for task in insert.store(queue.ledger, items)])

    def throughput(self, rate, *, lead, seconds=30, **options):
        """Return how many tasks start each second, once traffic has flowed for `lead` seconds."""
        self.traffic(rate, lead, **options)
        earlier_starts = len(self.starts)
        self.traffic(rate, seconds, **options)
        return (len(self.starts) - earlier_starts) / seconds

    def late_starts(self):
        start_of_time = self.fleet.engine.now().timestamp() - self.fleet.engine.time
        return [
            start
            for start in self.starts
            if start.task.expires_at
            and start_of_time + start.at >= start.task.expires_at.timestamp()
        ]


@contextmanager
def bounded_fan_outs():
    """Give expiry its real number of threads. The simulation otherwise has no limit on them."""
    with mock.patch("buquet.concurrency.fan_out.threading", threading):
        yield


class Workload(NamedTuple):
    """A fleet and its tasks."""

    profile: str
    capacity: float
    """How many tasks a second the fleet can run, rounded up."""
    ttl: float = 10
    workers: int = 1
    size: int = 1
    takes: float = 0.25
    tenants: int = 5
    options: dict | None = None
    download_seconds: float = 0
    """How long it takes to read an input that is stored apart from its batch."""

    def throughput(self, seed, load, *, has_ttl):
        """Return the throughput while tasks arrive at `load` times the capacity."""
        # The oldest task falls behind more slowly than time passes, since the fleet runs some.
        lead = self.ttl * load / (load - 1) + 5 if has_ttl else 10
        with new_fleet(seed, self.profile) as fleet, bounded_fan_outs():
            app = App(fleet, self.workers, options=self.options)
            fleet.cloud.delay = lambda request: (
                self.download_seconds if request.key.startswith("payloads/") else 0
            )
            throughput = app.throughput(
                load * self.capacity,
                lead=lead,
                takes=self.takes,
                size=self.size,
                tenants=self.tenants,
                ttl_seconds=self.ttl if has_ttl else None,
            )
            assert not app.late_starts()
            return throughput


def share_started_after_spike(app, store, *, after=45, seconds=15, ttl=10, **options):
    """Send a spike at three times a store's capacity, and then half of that capacity.

    Return the share of tasks that start, among those submitted `after` seconds past the spike.
    """
    fleet = app.fleet
    traffic = partial(app.traffic, ttl_seconds=ttl, **options)
    usual_rate = store.tasks_per_second / 2
    fleet.add_producers(4)
    traffic(usual_rate, 10)
    traffic(3 * store.tasks_per_second, SPIKE_SECONDS)
    traffic(usual_rate, after)
    submitted_earlier = fleet.submitted
    ids = traffic(usual_rate, seconds)
    submitted = fleet.submitted - submitted_earlier
    traffic(usual_rate, ttl)
    return sum(task_id in fleet.waits for task_id in ids) / submitted
