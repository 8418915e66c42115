"""Imports and small tenants in a fleet, and in a model of an ideal round robin.

python -m tests.fleet.tenants workers=4 imports=20 size=250
"""

import heapq
import json
import sys
from collections import defaultdict, deque
from itertools import groupby
from random import Random
from typing import NamedTuple

from buquet import Worker
from buquet.client.submit import insert
from tests.fleet.fleet import PRICES, new_fleet

THREADS = 8


class Job(NamedTuple):
    at: float
    tenant: str
    takes: float

    @property
    def is_small(self):
        return self.tenant.startswith("small")


class Figures(NamedTuple):
    p50: float
    p95: float
    """Of the small tenants' waits."""
    end: float
    """When the last task of an import ends."""
    price: float = 0.0


def figures(jobs, starts, price=0.0):
    waits = sorted(at - job.at for job, at in zip(jobs, starts, strict=True) if job.is_small)
    end = max(at + job.takes for job, at in zip(jobs, starts, strict=True) if not job.is_small)
    return Figures(waits[len(waits) // 2], waits[len(waits) * 95 // 100], end, price)


def draw(*, workers=1, imports=1, size=1000, takes=1.0, small_load=0.05, small_size=1, seed=1):
    """Return imports that begin one after the other, and small tenants while they last."""
    chance = Random(seed)

    def job(at, tenant):
        return Job(at, tenant, takes * chance.uniform(0.5, 1.5))

    jobs = [job(0.0, f"import {number}") for number in range(imports) for _ in range(size)]
    starts_a_second = workers * THREADS / takes
    rate, last_at = small_load * starts_a_second / small_size, len(jobs) / starts_a_second
    at = 0.0
    while (at := at + chance.expovariate(rate)) < last_at:
        jobs += [job(at, f"small {at}") for _ in range(small_size)]
    return jobs


def ideal_starts(jobs, threads):
    """Return when each job starts, if a free thread goes to the tenant that it served least lately.

    A tenant that has not been served yet goes first. No thread is idle while a job waits.
    """
    coming, waiting = deque(enumerate(jobs)), defaultdict(deque)
    line, served_at, starts = [], {}, [None] * len(jobs)
    free_at, now = [0.0] * threads, 0.0
    for turn in range(len(jobs)):
        now = max(now, free_at[0], 0 if line else coming[0][1].at)
        while coming and coming[0][1].at <= now:
            number, job = coming.popleft()
            if not waiting[job.tenant]:
                heapq.heappush(line, (served_at.get(job.tenant, -1), number, job.tenant))
            waiting[job.tenant].append(number)
        _, _, tenant = heapq.heappop(line)
        number = waiting[tenant].popleft()
        starts[number], served_at[tenant] = now, turn
        heapq.heapreplace(free_at, now + jobs[number].takes)
        if waiting[tenant]:
            heapq.heappush(line, (turn, number, tenant))
    return starts


def ideal(jobs, threads):
    return figures(jobs, ideal_starts(jobs, threads))


class Site:
    """Producers and workers that share the declaration of a function with a tenant."""

    def __init__(self, fleet, types=("work",), **options):
        self.fleet, self.types, self.options = fleet, types, options
        self.starts = {}
        """The time of each task's last start, by its id."""
        fleet.handler = self.handle
        producer = Worker(fleet.queue, check=False)
        for task_type in types:
            producer.task(task_type, **options)(self.handle)

    def handle(self, input, context):
        self.starts[context.task.id] = self.fleet.engine.time
        self.fleet.handle(input["takes"], context)

    def start(self, workers=1, **settings):
        self.fleet.start(workers, types=self.types, limits=self.options, **settings)

    def declare(self, task_type, **options):
        """Add a function with other options, to the producer and the running workers."""
        for worker in (Worker(self.fleet.queue, check=False), *self.fleet.workers):
            worker.task(task_type, **options)(self.handle)

    def submit(self, tenant, durations, task_type="work", batch_size=1, **options):
        """Submit a task for each duration, and return the ids."""
        queue = self.fleet.queue
        options = queue.intake.options(task_type, None, options)
        inputs = [{"tenant": tenant, "takes": takes} for takes in durations]
        ids = []
        for first in range(0, len(inputs), batch_size):
            batch = enumerate(inputs[first : first + batch_size])
            items = [queue.intake.item(task_type, each, options, number=n) for n, each in batch]
            ids += [task.id for task in insert.store(queue.ledger, items)]
            self.fleet.run(0.00001)
        self.fleet.submitted += len(ids)
        return ids


def mails_beside_imports(
    fleet, *, imports=8, workers=1, threads=THREADS, fair="tenant", seconds=120, load=2 / 3
):
    """Submit mails beside imports whose tasks take 20 s. Return the ids 40 s after the last mail.

    With their requests, the mails need `load` times an equal share of the threads.
    """
    site = Site(fleet, fair="tenant")
    site.start(workers, threads=threads)
    site.declare("mail", fair=fair)
    all_threads = workers * threads
    rows = all_threads * (seconds + 120) // 20 // imports  # they outlast the mails
    for customer in range(imports):
        site.submit(customer, [fleet.vary(20) for _ in range(rows)])
    fleet.run(20)
    rate = load * all_threads / (imports + 1) / (0.5 + 3 * fleet.latency)
    mails = []
    for _ in range(int(rate * seconds)):
        mails += site.submit("shop", [fleet.vary(0.5)], "mail")
        fleet.run(fleet.vary(1 / rate))
    fleet.run(40)
    return mails


def threads_beside_a_hanging_tenant(fleet, takes=0.2, batch_size=100, seconds=40):
    """Return how many threads two tenants have, beside one whose calls of that function hang."""
    site = Site(fleet, fair="tenant")
    site.submit("hanging", [10] * 100, batch_size=batch_size)
    healthy_ids = []
    for tenant in "ab":
        durations = [fleet.vary(takes) for _ in range(int(3.5 * (seconds + 10) / takes))]
        healthy_ids += site.submit(tenant, durations, batch_size=batch_size)
    site.start()
    fleet.run(10)
    waiting_ids = set(healthy_ids) - site.starts.keys()
    fleet.run(seconds)
    return len(waiting_ids & site.starts.keys()) * takes / seconds


def run(jobs, workers=1, batch_size=1, seed=1, threads=THREADS, **options):
    """Return the figures of a fleet. Its workers are running when the imports arrive."""
    with new_fleet(seed) as fleet:
        site = Site(fleet, **options)
        site.start(workers, threads=threads)
        fleet.run(15)
        fleet.calls.clear()
        begun, ids = fleet.engine.time, []
        for (at, tenant), group in groupby(jobs, key=lambda job: job[:2]):
            fleet.run(max(begun + at - fleet.engine.time, 0))
            ids += site.submit(tenant, [job.takes for job in group], batch_size=batch_size)
        while fleet.ended < fleet.submitted:
            assert fleet.engine.time - begun < 20 + 10 * sum(job.takes for job in jobs)
            fleet.run(0.5)
        dollars = sum(price * fleet.calls[name] for name, price in PRICES.items())
        return figures(jobs, [site.starts[each] - begun for each in ids], dollars / len(ids) * 1e6)


if __name__ == "__main__":
    given = {name: json.loads(value) for name, value in (each.split("=") for each in sys.argv[1:])}
    fleet_options = {"workers": given.get("workers", 1), "batch_size": given.pop("batch_size", 1)}
    drawn = draw(**given)
    results = {
        "ideal": ideal(drawn, fleet_options["workers"] * THREADS),
        "by age": run(drawn, **fleet_options),
        "fair": run(drawn, fair="tenant", **fleet_options),
    }
    for name, result in results.items():
        sys.stdout.write(f"{name}: {', '.join(f'{each:.2f}' for each in result)}\n")
