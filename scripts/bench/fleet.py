"""Worker processes with default settings on SeaweedFS, and what their tasks cost."""

import os
import random
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event
from time import perf_counter

from attrs import frozen

from buquet import Queue
from scripts.bench.figures import Figure, at_most
from scripts.bench.processes import STARTS, await_true, worker
from scripts.bench.s3_site import Site, dollars, site
from scripts.bench.settings import Settings, folder
from tests.support.s3_servers import new_prefix

TASKS_PER_SECOND = 5
BACKLOG = 500
BATCH = 100
SETTLING = 20
"""Seconds for which new workers poll and read the roster more often."""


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
    with site(settings.latency_ms) as place, fleet_on(place, 1) as fleet:
        Event().wait(SETTLING / 2)
        fleet.queue.submit("noop", 0)  # new workers poll more until they hear a ring
        Event().wait(SETTLING / 2)
        yield _steady(place, fleet, settings)
        yield _backlog(place, fleet, settings)


def _steady(place: Site, fleet: Fleet, settings: Settings) -> Figure:
    def submit() -> str:
        return fleet.queue.submit("sleep", _task_seconds()).id

    traffic(submit, TASKS_PER_SECOND, 5)  # until it flows
    before = place.wire.counted()
    ids = traffic(submit, TASKS_PER_SECOND, settings.sized(60))
    requests = place.wire.counted() - before
    await_true(lambda: fleet.starts().keys() >= {*ids}, "The tasks run")
    return _price(f"{TASKS_PER_SECOND} single tasks per second", requests, len(ids), most=18)


def _backlog(place: Site, fleet: Fleet, settings: Settings) -> Figure:
    items = [("sleep", _task_seconds()) for _ in range(settings.sized(BACKLOG))]
    before = place.wire.counted()
    ids = {task.id for task in fleet.queue.submit_many(items, batch_size=BATCH)}
    await_true(lambda: Event().wait(0.2) or fleet.starts().keys() >= ids, "The tasks run")
    Event().wait(0.5)  # for the last results
    requests = place.wire.counted() - before
    return _price(f"a backlog in batches of {BATCH}", requests, len(ids), most=1.5)


def _task_seconds() -> float:
    return 0.25 * random.uniform(0.5, 1.5)


def _price(what: str, requests: Counter[str], tasks: int, *, most: float) -> Figure:
    each = (f"{requests[kind] / tasks:.2f} {kind.upper()}" for kind in ("put", "list", "get"))
    million = dollars(requests) / tasks * 1e6
    note = f"{', '.join(each)} a task"
    return Figure(what=what, unit="$/million", runs=(million,), aim=at_most(most), note=note)
