"""The checks of `doctor` that name the task types whose service hangs or fails."""

import shlex
from collections import Counter
from collections.abc import Collection, Iterator
from datetime import datetime, timedelta

from buquet.cli.doctor.store_checks import Finding, Level
from buquet.client import hints
from buquet.client.query.stats import Stats
from buquet.core import texts
from buquet.core.attempts import failing_types
from buquet.core.records import ALL_TASK_TYPES, WorkerRecord

STALLED_AFTER = timedelta(seconds=59)
"""For how long a worker may have no free thread, and complete no task. It is just under a minute,
since three intervals between heartbeats may be too, and the warning would wait for a fourth."""


def stalled_workers(alive: Collection[WorkerRecord], found: Stats) -> list[WorkerRecord]:
    """Return the workers that have been stalled for a minute, while tasks of theirs are due."""
    if ALL_TASK_TYPES in found.paused:
        return []
    due_types = {
        counts.task_type
        for counts in found.by_name
        if counts.unfinished.ready and not found.is_paused(counts)
    }
    return [
        worker
        for worker in alive
        if worker.stalled_since
        and worker.heartbeat_at - worker.stalled_since >= STALLED_AFTER
        and not due_types.isdisjoint(worker.task_types)
        and not _makes_progress(worker)
    ]


def _makes_progress(worker: WorkerRecord) -> bool:
    """Return whether the task in each thread has lately reported progress, and so is only long."""
    since = worker.heartbeat_at - STALLED_AFTER
    return sum(progress.at > since for progress in worker.progress.values()) >= worker.threads


def check_threads(
    alive: Collection[WorkerRecord], found: Stats, now: datetime
) -> Iterator[Finding]:
    """Warn of workers whose threads are all taken and complete nothing, while tasks are due."""
    stalled = stalled_workers(alive, found)
    if not stalled:
        if alive:
            yield Finding(Level.OK, "threads", "No due task waits for a stalled worker.")
        return
    names = texts.some(sorted(worker.id for worker in stalled), 80)
    since = max(worker.stalled_since or now for worker in stalled)
    fault = (
        f"Tasks are due, but all threads of {names} have been taken since {texts.when(since, now)} "
        f"without completing one: {_describe_holders(stalled)}. {_advice(stalled)}"
    )
    yield Finding(Level.WARN, "threads", fault)


def _describe_holders(stalled: Collection[WorkerRecord]) -> str:
    held = Counter(str(name) for worker in stalled for name in worker.names.values())
    holders = [f"{number} by {name}" for name, number in held.most_common()]
    if others := sum(max(worker.threads - len(worker.running), 0) for worker in stalled):
        holders.append(f"{others} by hooks or requests to the store")
    return texts.some(holders)


def _advice(stalled: Collection[WorkerRecord]) -> str:
    if not any(worker.running for worker in stalled):
        return "If a hook hangs, give its requests a timeout, and restart the worker."
    return (
        "If those tasks hang, pause their type, give their requests a timeout, and restart the "
        "worker. A concurrency below the number of threads leaves room for other tasks."
    )


def check_outcomes(workers: Collection[WorkerRecord], now: datetime) -> Iterator[Finding]:
    """Warn of each type of which many recent attempts have failed, by the workers' heartbeats."""
    failing = list(failing_types((each for worker in workers for each in worker.attempts), now))
    for name, failures, attempts, last_failure_at in failing:
        fault = (
            f"{failures} of the last {attempts} attempts of {name} have failed, most recently "
            f"{texts.relative(last_failure_at, now)}. To see why, run {hints.program()} report "
            f"--since 15m --type {shlex.quote(name)}. If its service is down, pause the type."
        )
        yield Finding(Level.WARN, "outcomes", fault)
    # Without a worker nothing is known, and "ok" would mislead.
    if not failing and any(not worker.is_lapsed_at(now) for worker in workers):
        yield Finding(Level.OK, "outcomes", "Running workers report no type that fails often.")
