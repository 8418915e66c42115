"""`StandaloneSweeper`: the sweeper of the commands, which have no heartbeat of their own."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from datetime import datetime, timedelta

from buquet.client.queue import Queue
from buquet.clock import Event
from buquet.core import texts
from buquet.ledger.reader import ListedEntry
from buquet.sweeper.sweeper import OnProgress, Sweeper, SweepReport, Visit, count_late

LEASE_EXTENSION = timedelta(seconds=17)
"""How long a worker has for a heartbeat, once a sweep has found its lease lapsed. After an outage,
it may wait ten seconds for a request that hangs, and then five before its next try."""

CLOCK_MARGIN_SECONDS = 0.5
"""An extension ends by the store's clock, but the wait for that follows this machine's."""


class StandaloneSweeper(Sweeper):
    """On a bucket, waits and sweeps again before it takes tasks from a worker.

    It can't tell whether the bucket has just come back from an outage, in which all leases lapsed.

    Args:
        stop: ends the wait.
        interval: the time between sweeps during the wait, so that late tasks expire as usual.
    """

    def __init__(
        self,
        queue: Queue,
        stop: Event | None = None,
        interval: timedelta = timedelta.max,
        on_progress: OnProgress | None = None,
    ) -> None:
        super().__init__(queue)
        self._interval = min(self._interval, interval)
        self._on_progress = on_progress or self._on_progress
        self._wait = stop.wait if stop else queue.store.clock.sleep
        self._interval_seconds = interval.total_seconds()
        self._extension_end_by_worker: dict[str, datetime] = {}
        self._has_waited = False
        self._idle_visits: dict[str, Visit] | None = None
        """In a full sweep, the visits that found no running task, by entry key. Without them, it
        would read the whole backlog again after the wait."""

    def describe_unfinished(self, report: SweepReport) -> str:
        """Return a note on why a sweep has left overdue tasks; empty if there is nothing to say."""
        if self._should_stop():
            return "The sweep was interrupted. The next sweep will expire any remaining tasks."
        if count_late(report) and not self._catch_up.has_turn:
            tasks = texts.count(count_late(report), "overdue task")
            return f"Another process is catching up on about {tasks}, so this sweep skipped them."
        return ""

    def _sweep(self, report: SweepReport, ahead: timedelta, *, full: bool) -> None:
        extensions = self._ledger.workers.extensions
        if self._ledger.journal:  # only buckets have one
            extensions[self] = self._extend_lease
            self._idle_visits = {} if full else None
        try:
            super()._sweep(report, ahead, full=full)
            for pause in self._pauses_until_extensions_end():
                self._wait(pause)
                if self._should_stop():
                    return
                self._has_waited = True
                # The repeated sweep counts the backlog and the errors again. A full sweep keeps its
                # error count, because it doesn't retry unreadable batches.
                report.backlog = {}
                if not full:
                    report.errors = 0
                super()._sweep(report, ahead, full=full)
        finally:
            extensions.pop(self, None)
            self._extension_end_by_worker = {}
            self._has_waited = False
            self._idle_visits = None

    def _visit(self, found: ListedEntry) -> Visit:
        if self._idle_visits is None:
            return super()._visit(found)
        if earlier_visit := self._idle_visits.get(found.entry.key):
            return earlier_visit
        left, done = super()._visit(found)
        entry, pending = left or (found.entry, None)
        if pending is None or pending == entry.count or entry.is_waiting:
            self._idle_visits[found.entry.key] = left, Counter()
        return left, done

    def _repair(self, report: SweepReport) -> None:
        if not self._has_waited:
            super()._repair(report)

    def _extend_lease(self, worker_id: str, _lapsed_at: datetime) -> datetime:
        end = self._ledger.now() + LEASE_EXTENSION
        return self._extension_end_by_worker.setdefault(worker_id, end)

    def _pauses_until_extensions_end(self) -> Iterator[float]:
        """Yield the seconds to wait before each further sweep; nothing if no lease was extended."""
        if not self._extension_end_by_worker:
            return
        clock = self._ledger.store.clock
        wait = max(self._extension_end_by_worker.values()) - self._ledger.now()
        end = clock.monotonic() + wait.total_seconds() + CLOCK_MARGIN_SECONDS
        while end - clock.monotonic() > self._interval_seconds:
            yield self._interval_seconds
        yield max(end - clock.monotonic(), 0)
