"""Gives a simulated fleet an overdue backlog, and the processes that come back to it."""

import random
from collections import Counter
from datetime import timedelta
from functools import partial

from buquet import Queue, Sweeper
from buquet.core import keys
from buquet.store import walk
from tests.fleet.fleet import PRICES
from tests.simulation.engine import Process

WEEKEND_SECONDS = 48 * 3600


def submit_overdue(fleet, count, *, seconds=WEEKEND_SECONDS, size=1, task_type="work"):
    """Submit `count` batches over `seconds`, and let the last deadline pass."""
    for _ in range(count):
        fleet.queue.submit_many([(task_type, 0, {"ttl": timedelta(seconds=30)})] * size)
        fleet.run(seconds / count)
    fleet.run(31)


class Monday:
    """Starts sweeps and workers, and records their hook calls."""

    def __init__(self, fleet, count, **backlog):
        submit_overdue(fleet, count, **backlog)
        self.fleet = fleet
        self.begun_at = fleet.engine.time
        self.hook_calls = Counter()
        self.hook_delays = {}
        self.sweeps = []
        self.reports = []
        self.most_sweeps_at_once = 0
        self._last_deadline = fleet.engine.now()
        fleet.calls.clear()

    def hook(self, task, seconds=0):
        self.hook_calls[task.id] += 1
        self.hook_delays[task.id] = (self.fleet.engine.now() - task.expires_at).total_seconds()
        if seconds:
            self.fleet.bucket.clock.sleep(seconds)

    def sweep(self, hook=None, **options):
        """Start one sweep, and return its process."""
        process = Process(self.fleet.engine, f"sweep-{len(self.sweeps)}")
        queue = Queue(self.fleet.store_for(process), chance=random.Random(process.name))
        if hook:
            queue.on_expired(hook)

        def main():
            self.reports.append(Sweeper(queue).sweep_once(**options))
            queue.store.flush()
            process.die()

        self.sweeps.append(process)
        running_count = sum(not each.is_dead for each in self.sweeps)
        self.most_sweeps_at_once = max(self.most_sweeps_at_once, running_count)
        self.fleet.engine.start(process, "main", main)
        return process

    def cron(self, hook=None):
        """Start a sweep now, and every minute from now on."""
        self.fleet.engine.at(self.fleet.engine.time + 60, partial(self.cron, hook))
        return self.sweep(hook)

    def worker(self, hook=None, **settings):
        """Start a worker, and return its process."""
        process, worker = self.fleet.add_worker(**settings)
        if hook:
            worker.queue.on_expired(hook)
        self.fleet.engine.start(process, "main", worker.run)
        return process

    def is_behind(self):
        entries = (keys.parse_entry(each.key) for each in walk(self.fleet.bucket, keys.READY))
        return any(entry and entry.has_expired_at(self._last_deadline) for entry in entries)

    def finish(self, within=600):
        """Run until the backlog is gone, and return how many seconds it took altogether."""
        while self.is_behind():
            assert self.fleet.engine.time < self.begun_at + within
            self.fleet.run(0.5)
        seconds = self.fleet.engine.time - self.begun_at
        self.fleet.run(10)
        return seconds

    def cost(self):
        return sum(price * self.fleet.calls[name] for name, price in PRICES.items())
