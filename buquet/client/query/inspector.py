"""The reads that the command line and the dashboard need beyond the public API."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterator
from datetime import datetime
from itertools import islice

from attrs import evolve, frozen

from buquet.client.query import listing, stats
from buquet.client.query.late import Late
from buquet.client.query.selection import Selection
from buquet.client.query.stats import Stats
from buquet.client.query.tree import Node, TreeReader
from buquet.core import index, keys
from buquet.core.index import Standing
from buquet.core.model import Batch, Task
from buquet.core.records import Progress, WorkerRecord
from buquet.core.schedule import Schedule
from buquet.errors import DamagedObject
from buquet.ledger.ledger import Ledger
from buquet.store import walk

MOST_READS_FOR_NAMES = 20
"""How many batches one view reads for the names that older workers do not report."""


@frozen
class Inspector:
    """Reads a queue in smaller steps than `Queue` does, so that a tool reads nothing twice."""

    _ledger: Ledger

    def batch(self, batch_id: str) -> Batch | None:
        """Read a batch without its large payloads; None if there is none.

        Raises:
            DamagedObject: if it can't be read.
        """
        loaded = self._ledger.load(batch_id)
        return loaded.batch if loaded else None

    def readable_batch(self, batch_id: str) -> Batch | None:
        """Read a batch; None if there is none, or if it can't be read, which is logged."""
        return listing.read_batch(self._ledger, batch_id)

    def unfinished_batches(self) -> Iterator[tuple[str, datetime]]:
        """Walk the index: the batch id of each entry, and when the entry was written."""
        return ((each.entry.batch_id, each.modified) for each in self._ledger.entries())

    def batch_ids(self, start: str) -> set[str]:
        """Return the ids of unfinished batches that start so, and of up to two others."""
        objects = self._ledger.store.list(keys.BATCHES + start, limit=2)
        batch_ids = {batch_id for each in objects if (batch_id := keys.batch_id_of(each.key))}
        listed = (each.key for each in walk(self._ledger.store, keys.READY) if start in each.key)
        unfinished = (entry.batch_id for entry in map(keys.parse_entry, listed) if entry)
        return batch_ids | {each for each in unfinished if each.startswith(start)}

    def count_stale_entries(self, limit: int) -> int:
        """Count how many of the first entries of the index their batches have left behind."""
        entries = (each.entry for each in islice(self._ledger.entries(), limit))
        return sum(
            index.standing(each, self.batch(each.batch_id)) is Standing.STALE for each in entries
        )

    def tasks(self, wanted: Selection, most_requests: float = math.inf) -> listing.Search:
        """Search for the selected tasks, last changed first."""
        return listing.Search(self._ledger, wanted, most_requests)

    def late(self, wanted: Selection) -> Late:
        """Count the tasks that a selection lacks because no sweep has expired them yet."""
        return stats.count_late(self._ledger, wanted)

    def tree(self, task: Task) -> Node:
        """Read some of the dependencies of a task, and theirs."""
        return TreeReader(self._ledger).node(task)

    def dependents(self, task_id: str) -> Iterator[Task]:
        """Iterate over the tasks that depend on one, up to a batch that can't be read."""
        try:
            yield from self._ledger.dependencies.on([task_id])
        except DamagedObject as error:
            self._ledger.pass_over(keys.batch_id_of_task(task_id), error)

    def last_run(self, schedule: Schedule, now: datetime) -> Task | None:
        """Read the last run that was due since a schedule changed; None if it is not stored."""
        due = next(schedule.back_from(min(now, schedule.planned_until)), None)
        batch = self.readable_batch(schedule.batch_id(due)) if due else None
        return batch.tasks[0] if batch and batch.tasks else None

    def with_payloads(self, task: Task) -> Task:
        """Return a task with the payloads that are stored apart."""
        return self._ledger.payloads.fill(task)

    def progress(self, task: Task) -> Progress | None:
        """Read the progress of a task from its worker's last heartbeat."""
        return self._ledger.workers.progress(task)

    def worker(self, worker_id: str) -> WorkerRecord | None:
        """Read a worker's last heartbeat."""
        return self._ledger.workers.read(worker_id)

    def named(self, workers: Collection[WorkerRecord]) -> tuple[WorkerRecord, ...]:
        """Fill in the names of running tasks where records lack them, with a few reads."""
        now = self._ledger.now()
        live = (each for each in workers if not each.is_lapsed_at(now))
        unnamed = (one for each in live for one in each.running if one not in each.names)
        batch_ids = dict.fromkeys(map(keys.batch_id_of_task, unnamed))
        batches = map(self.readable_batch, islice(batch_ids, MOST_READS_FOR_NAMES))
        names = {task.id: task.name for batch in batches if batch for task in batch.tasks}
        names |= {one: str(name) for each in workers for one, name in each.names.items()}
        return tuple(
            evolve(each, names={one: names[one] for one in each.running if one in names})
            for each in workers
        )

    def stats(self, workers: Collection[WorkerRecord]) -> Stats:
        """Count tasks for a live view: with few requests, and heartbeats that have been read."""
        return stats.count(self._ledger, workers, is_quick=True)

    def count_events(self) -> Counter[str]:
        """Return a live count of the events that this queue writes to histories from now on."""
        events: Counter[str] = Counter()
        self._ledger.observers.append(
            lambda commit: events.update(revision.event for _, revision in commit.revisions)
        )
        return events
