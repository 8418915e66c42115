"""Finds the unfinished batches that workers have changed, without reading a whole backlog.

A claim or a result leaves its batch's entry as it is, so only a read shows such a change.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable
from datetime import datetime, timedelta
from itertools import chain, islice, zip_longest
from operator import attrgetter

from buquet.core import keys
from buquet.core.index import PARK_AHEAD_BY
from buquet.core.keys import Entry
from buquet.core.records import WorkerRecord

MAX_PROBED_BATCHES = 48
"""How many unfinished batches a list reads to learn when they last changed. With the hundred reads
of 50 new tasks, and the listings, a first page stays under 200 requests."""

CLOCK_TOLERANCE = timedelta(seconds=5)
"""How far a worker's idea of the store's time may be ahead of this process's."""


def may_be_started(entry: Entry, now: datetime) -> bool:
    """Return whether a worker may have claimed tasks of a batch since its entry was written."""
    # The entry of a long task is parked, in the future. A first entry never is.
    latest_due = now + (CLOCK_TOLERANCE if entry.is_first else 2 * PARK_AHEAD_BY)
    return not entry.is_waiting and entry.due <= latest_due.timestamp()


def running_batch_ids(workers: Iterable[WorkerRecord]) -> set[str]:
    """Return the ids of the batches in which workers had claims at their last heartbeats."""
    return {keys.batch_id_of_task(task_id) for worker in workers for task_id in worker.running}


def likely_started(entries: Iterable[Entry], running: Collection[str], now: datetime) -> list[str]:
    """Return the ids of the batches that workers are most likely to be busy with.

    Workers take the oldest tasks first, unless a type is paused, or priorities or deadlines differ.
    So this takes the oldest entries of each such group in turn. A claim in heartbeats is a group
    too, since it may be far behind tasks that wait for their limit.
    """
    groups: dict[object, list[str]] = defaultdict(list)
    for entry in sorted(entries, key=attrgetter("position")):
        if may_be_started(entry, now):
            is_running = entry.batch_id in running
            kind = (entry.task_type, entry.function, entry.priority, entry.expires is None)
            # Batches have groups of their own, since only they can hide tasks that have ended.
            groups[entry.count > 1, is_running or kind].append(entry.batch_id)
    in_turn = filter(None, chain.from_iterable(zip_longest(*groups.values())))
    return list(islice(dict.fromkeys(in_turn), MAX_PROBED_BATCHES))
