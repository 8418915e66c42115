"""Cached snapshots of a queue, shared by all viewers."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import cast

from attrs import frozen

from buquet.client.query import stats
from buquet.client.query.listing import MeteredStore
from buquet.client.query.stats import Stats
from buquet.client.queue import Queue
from buquet.concurrency.fork import renew_lock_after_fork
from buquet.core.records import Ended, WorkerRecord
from buquet.errors import BuquetError
from buquet.store import Store
from buquet.store.base import SqlStore

REFRESH_SECONDS = 10
"""The shortest time between two snapshots."""

REQUESTS_PER_SECOND = 10
"""The budget for snapshots: one that takes 200 requests is cached for 20 seconds."""

MINUTES = 60
"""How many minutes of ended tasks a snapshot covers."""


@frozen
class Snapshot:
    """A queue at one moment."""

    now: datetime
    workers: tuple[WorkerRecord, ...]
    ended: tuple[Ended, ...]
    """How many tasks have ended in each minute of the last hour."""
    stats: Stats


class SnapshotCache:
    """The latest snapshot of a queue. Concurrent threads share one read."""

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._lock = threading.Lock()
        renew_lock_after_fork(self)
        self._found: Snapshot | BuquetError | None = None
        self._good_until = 0.0
        self._records: dict[str, WorkerRecord] = {}
        """The worker records seen in the last hour, including workers that have stopped."""

    def snapshot(self, *, after: datetime | None = None) -> Snapshot:
        """Return the cached snapshot, or a new one if it is stale or was taken before `after`.

        `after` is the time of a change that must be visible, perhaps from another process.

        Raises:
            BuquetError: if the store could not be read.
        """
        clock = self._queue.store.clock
        with self._lock:
            found = self._found
            is_old = clock.monotonic() >= self._good_until
            if isinstance(found, Snapshot) and after and not is_old:
                is_old = found.now < after <= self._queue.now()  # a future time is ignored
            if found is None or is_old:
                found, spent = self._take()
                pause = max(REFRESH_SECONDS, spent / REQUESTS_PER_SECOND)
                self._found, self._good_until = found, clock.monotonic() + pause
        if isinstance(found, BuquetError):
            raise found
        return found

    def forget(self) -> None:
        """Drop the snapshot, so that the next request sees a recent change."""
        self._found = None

    def _take(self) -> tuple[Snapshot | BuquetError, int]:
        queue, store = self._queue, MeteredStore(self._queue.store)
        if not isinstance(queue.store, SqlStore):  # whose reads are free
            queue = Queue(cast(Store, store))
        try:
            workers = queue.inspector.with_task_names(queue.workers())
            known = self._queue.inspector.queue_by_type(workers)  # only it knows the functions
            found = queue.inspector.stats(workers, known=known)
            now = queue.now()
            ended = stats.ended_per_minute(self._remembered(workers, now), now, minutes=MINUTES)
            return Snapshot(now, workers, ended, found), store.spent
        except BuquetError as error:  # cached like a snapshot
            return error, store.spent

    def _remembered(self, workers: Iterable[WorkerRecord], now: datetime) -> Iterable[WorkerRecord]:
        earliest = now - timedelta(minutes=MINUTES)
        known = self._records | {record.id: record for record in workers}
        self._records = {
            name: record for name, record in known.items() if record.heartbeat_at > earliest
        }
        return self._records.values()
