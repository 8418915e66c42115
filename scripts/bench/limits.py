"""Shared limits among eight worker processes with default settings, on SeaweedFS."""

from __future__ import annotations

import os
import signal
from bisect import bisect_right
from collections.abc import Iterator
from threading import Event
from time import perf_counter

from buquet import Worker
from scripts.bench.figures import Figure, at_least, at_most
from scripts.bench.fleet import SETTLING, Fleet, fleet_on
from scripts.bench.limited_tasks import RATE, declare
from scripts.bench.processes import await_true
from scripts.bench.s3_site import Site, site
from scripts.bench.settings import Settings


def measure(settings: Settings) -> Iterator[Figure]:
    """Run a backlog under each limit, and then kill a worker that holds a slot."""
    with site(settings.latency_ms) as place, fleet_on(place, 8) as fleet:
        declare(Worker(fleet.queue))
        Event().wait(SETTLING)
        starts, puts = _run(place, fleet, "call", settings.sized(800))
        used = (len(starts) - 1) / (starts[-1] - starts[0]) / RATE * 100
        most = max(bisect_right(starts, at + 1) - number for number, at in enumerate(starts))
        yield Figure(what=f"{RATE}/s: used", unit="%", runs=(used,), aim=at_least(85))
        yield Figure(
            what=f"{RATE}/s: busiest second", unit="starts", runs=(most,), aim=at_most(2 * RATE)
        )
        yield Figure(what=f"{RATE}/s: a task", unit="PUT", runs=(puts,), aim=at_most(3.2))
        _, puts = _run(place, fleet, "sync", settings.sized(150))
        yield Figure(what="one at a time: a task", unit="PUT", runs=(puts,), aim=at_most(3.2))
        yield Figure(
            what="a dead worker's slot is free", unit="s", runs=(_kill(fleet),), aim=at_most(65)
        )


def _run(place: Site, fleet: Fleet, task_type: str, tasks: int) -> tuple[list[float], float]:
    before = place.wire.counted()
    ids = {task.id for task in fleet.queue.submit_many([(task_type, 0.05)] * tasks, batch_size=1)}
    await_true(lambda: Event().wait(0.5) or fleet.starts().keys() >= ids, "The tasks run")
    starts = sorted(at for at, _ in map(fleet.starts().__getitem__, ids))
    return starts, (place.wire.counted() - before)["put"] / tasks


def _kill(fleet: Fleet) -> float:
    holder = fleet.queue.submit("sync", 200, max_retries=0).id
    await_true(lambda: holder in fleet.starts(), "The first task starts")
    os.kill(int(fleet.starts()[holder][1]), signal.SIGKILL)
    killed_at, waiting = perf_counter(), fleet.queue.submit("sync", 0).id
    await_true(lambda: Event().wait(0.5) or waiting in fleet.starts(), "The second task starts")
    return fleet.starts()[waiting][0] - killed_at
