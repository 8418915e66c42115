"""Worker processes with default settings on SeaweedFS: what they cost, and how long tasks wait."""

from __future__ import annotations

import os
import random
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from pathlib import Path
from threading import Event
from time import perf_counter

from attrs import frozen

from buquet import Queue
from scripts.bench.figures import Figure, at_least, at_most
from scripts.bench.processes import STARTS, await_true, worker
from scripts.bench.s3_site import Site, dollars, site
from scripts.bench.settings import Settings, folder
from tests.support.s3_servers import new_prefix

MONTH = 30 * 86400
THREADS = 8
SETTLING = 20
"""Seconds for which new workers poll and read the roster more often."""


@frozen
class Workload:
    """Tasks that arrive at random for a minute, or all at once. Each takes its time ± 50 %."""

    name: str
    workers: int
    most: float
    """The aim, in dollars a million; without steady work, a month."""
    rate: float = 0
    delay: float = 0
    takes: float = 0.25
    backlog: int = 0
    batch_size: int = 1


WORKLOADS = (
    Workload("steady", 1, 18, rate=5),
    Workload("batches", 1, 1.5, backlog=500, batch_size=100),
    Workload("trickle", 4, 32, rate=0.2),
    Workload("steady", 4, 18, rate=5),
    Workload("idle", 16, 28),
    Workload("steady", 16, 18, rate=5),
    Workload("brisk", 16, 18, rate=20),
    Workload("busy", 16, 18, rate=40),
    Workload("delayed", 16, 28, rate=2, delay=10),
    Workload("backlog", 16, 17, backlog=2000, takes=4),
    Workload("batches", 16, 3, backlog=3000, takes=1, batch_size=100),
)


@frozen
class Fleet:
    """A queue, and the file in which its workers note each task that they have run."""

    queue: Queue
    environment: Mapping[str, str]

    def starts(self) -> dict[str, tuple[float, str]]:
        """Return how long each task has waited, and which process ran it."""
        lines = map(str.split, Path(self.environment[STARTS]).read_text("utf-8").splitlines())
        return {task_id: (float(wait), process) for task_id, wait, process in lines}


@contextmanager
def fleet_on(place: Site, workers: int) -> Iterator[Fleet]:
    """Run workers on an empty queue."""
    prefix = new_prefix()
    with folder() as where, place.queue(prefix) as queue, ExitStack() as stack:
        (where / "starts").touch()
        environment = os.environ | {
            "BUQUET_URL": place.server.url(prefix),
            "BUQUET_ENDPOINT_URL": place.server.endpoint,
            STARTS: str(where / "starts"),
        }
        for _ in range(workers):
            stack.enter_context(worker(environment))
        await_true(lambda: len(queue.store.list("workers/")) == workers, "The workers start")
        yield Fleet(queue, environment)


def traffic(submit: Callable[[], str], rate: float, seconds: float) -> list[str]:
    """Submit tasks at random moments; return their ids."""
    chance, begun, submits = random.Random(1), perf_counter(), []
    moments = sorted(chance.uniform(0, seconds) for _ in range(round(rate * seconds)))
    with ThreadPoolExecutor(16) as pool:
        for moment in moments:
            Event().wait(begun + moment - perf_counter())
            submits.append(pool.submit(submit))
        Event().wait(begun + seconds - perf_counter())
    return [each.result() for each in submits]


def measure(settings: Settings) -> Iterator[Figure]:
    """Run each workload once: it is an average over hundreds of tasks already."""
    with site(settings.latency_ms) as place:
        for workers in sorted({each.workers for each in WORKLOADS}):
            with fleet_on(place, workers) as fleet:
                Event().wait(SETTLING / 2)
                fleet.queue.submit("noop", 0)  # new workers poll more until they hear a ring
                Event().wait(SETTLING / 2)
                for load in WORKLOADS:
                    if load.workers == workers:
                        run = _backlog if load.backlog else _steady
                        yield from run(place, fleet, load, settings)


def _steady(place: Site, fleet: Fleet, load: Workload, settings: Settings) -> Iterator[Figure]:
    def submit() -> str:
        takes = load.takes * random.uniform(0.5, 1.5)
        return fleet.queue.submit("sleep", takes, delay=timedelta(seconds=load.delay)).id

    name, seconds = f"{load.name}-{load.workers}", settings.sized(60)
    traffic(submit, load.rate, 5 + load.delay)  # until it flows
    before = place.wire.counted()
    ids = traffic(submit, load.rate, seconds)
    requests = place.wire.counted() - before
    await_true(lambda: fleet.starts().keys() >= {*ids}, "The tasks run")
    if load.rate < 1:
        month = dollars(requests) / seconds * MONTH
        yield Figure(what=name, unit="$/month", runs=(month,), aim=at_most(load.most))
        return
    yield _price(name, load, requests, len(ids))
    waits = sorted(wait for wait, _ in map(fleet.starts().__getitem__, ids))
    for part, most in ((50, 0.3), (99, 1)):
        wait = waits[len(waits) * part // 100]
        yield Figure(what=f"{name}: wait, p{part}", unit="s", runs=(wait,), aim=at_most(most))


def _backlog(place: Site, fleet: Fleet, load: Workload, settings: Settings) -> Iterator[Figure]:
    name, tasks = f"{load.name}-{load.workers}", settings.sized(load.backlog)
    items = [("sleep", load.takes * random.uniform(0.5, 1.5)) for _ in range(tasks)]
    before, begun = place.wire.counted(), perf_counter()
    ids = {task.id for task in fleet.queue.submit_many(items, batch_size=load.batch_size)}
    await_true(lambda: Event().wait(0.2) or fleet.starts().keys() >= ids, "The tasks run")
    busy = tasks * load.takes / ((perf_counter() - begun) * load.workers * THREADS)
    Event().wait(0.5)  # for the last results
    yield _price(name, load, place.wire.counted() - before, tasks)
    yield Figure(what=f"{name}: threads busy", unit="%", runs=(100 * busy,), aim=at_least(85))


def _price(name: str, load: Workload, requests: Counter[str], tasks: int) -> Figure:
    each = (f"{requests[kind] / tasks:.2f} {kind.upper()}" for kind in ("put", "list", "get"))
    million = dollars(requests) / tasks * 1e6
    note = f"{', '.join(each)} a task"
    return Figure(what=name, unit="$/million", runs=(million,), aim=at_most(load.most), note=note)
