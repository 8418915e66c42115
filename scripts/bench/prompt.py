"""On SeaweedFS over HTTPS: the latency of `on_expired`, and the cost of rings and connections."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from importlib.metadata import version
from statistics import mean
from threading import Event
from time import perf_counter

from buquet import Queue
from scripts.bench.figures import Beside, Figure, at_most
from scripts.bench.fleet import THREADS, fleet_on, traffic
from scripts.bench.processes import await_true
from scripts.bench.s3_site import Site, https_site, spent_on, wait_for_connections_to_close
from scripts.bench.settings import Settings

LATE_TASKS = 40
QUEUE_PAIRS = 20
NEW_CONNECTIONS = 20

SILENCE_SECONDS = 12
"""A queue is quiet after this long without a submit."""

BUSY_RATE = 5
"""Submits a second."""


def measure(settings: Settings) -> Iterator[Figure]:
    """Measure each figure once: it is the median or the mean of many tasks."""
    with https_site(settings.latency_ms) as place:
        yield from _deadline_to_hook(place, settings)
        yield from _rings(place, settings)
        yield from _new_connections(place, settings)


def _deadline_to_hook(place: Site, settings: Settings) -> Iterator[Figure]:
    """Let tasks expire one by one, while every thread of the only worker is busy."""
    with fleet_on(place, 1) as fleet:
        queue = fleet.queue
        queue.submit_many([("sleep", 3000)] * THREADS)
        await_true(lambda: len(list(queue.list("running"))) == THREADS, "All threads are busy")

        def submit() -> str:
            return queue.submit("noop", 0, ttl_seconds=random.uniform(10, 20)).id

        ids = traffic(submit, 2, settings.sized(LATE_TASKS) / 2)
        await_true(lambda: fleet.starts().keys() >= {*ids}, "The hooks are called")
        delays = tuple(fleet.starts()[each][0] for each in ids)
    yield Figure(what="deadline to hook, threads busy", unit="s", runs=delays, aim=at_most(1))


def _rings(place: Site, settings: Settings) -> Iterator[Figure]:
    """Compare submits with and without the doorbell, each pair on empty queues of its own."""
    with ExitStack() as stack:
        pairs = [
            [stack.enter_context(place.queue(doorbell=rings)) for rings in (True, False)]
            for _ in range(settings.sized(QUEUE_PAIRS))
        ]
        first = []
        for pair in pairs:
            for queue in pair:
                queue.now()  # connects
            first.append([_submit_ms(queue) for queue in pair])
        yield _added("a process's first submit", first)
        Event().wait(SILENCE_SECONDS)
        quiet = [[_submit_ms(queue) for queue in pair] for pair in pairs]
        yield _added("a submit to a quiet queue", quiet)
        busy = []
        for _ in range(settings.sized(60) * BUSY_RATE):
            busy.append([_submit_ms(queue) for queue in pairs[0]])
            Event().wait(1 / BUSY_RATE - sum(busy[-1]) / 1000)
        means = [mean(each) for each in zip(*busy, strict=True)]
        yield _added(f"the mean submit at {BUSY_RATE} a second", [means])


def _new_connections(place: Site, settings: Settings) -> Iterator[Figure]:
    """Compare the CPU time of a submit on a new connection with that of the next submit."""
    on_new, on_open = [], []
    with ExitStack() as stack:
        submits = []
        for _ in range(settings.sized(NEW_CONNECTIONS)):
            queue = stack.enter_context(place.queue(doorbell=False))
            queue.submit("noop", 0)  # loads the CA bundle
            submits.append(partial(queue.submit, "noop", 0))
        wait_for_connections_to_close()
        for submit in submits:
            on_new.append(1000 * spent_on(place, submit).cpu)
            on_open.append(1000 * spent_on(place, submit).cpu)
    what = "CPU time of a submit on"
    multiples = tuple(new / reused for new, reused in zip(on_new, on_open, strict=True))
    yield Figure(what=f"{what} an open connection", unit="ms", runs=tuple(on_open))
    yield Figure(what=f"{what} a new connection", unit="ms", runs=tuple(on_new))
    yield Figure(what=f"{what} a new / an open one", unit="x", runs=multiples, aim=at_most(5))


def _submit_ms(queue: Queue) -> float:
    begun = perf_counter()
    queue.submit("noop", 0)
    return 1000 * (perf_counter() - begun)


def _added(what: str, pairs: Sequence[Sequence[float]]) -> Figure:
    beside = tuple(
        Beside(who="buquet", how=how, version=version("buquet"), unit="ms", runs=runs)
        for how, runs in zip(("ringing", "doorbell=False"), zip(*pairs, strict=True), strict=True)
    )
    runs = tuple(ringing - silent for ringing, silent in pairs)
    return Figure(what=f"a ring adds to {what}", unit="ms", runs=runs, beside=beside)
