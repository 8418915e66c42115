"""Gives workers with lapsed leases time for a heartbeat, before a command takes their tasks.

A command has no heartbeat of its own, so it can't tell whether the store has just come back from
an outage, in which all leases lapsed.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta

from buquet.clock import Event
from buquet.ledger.ledger import Ledger

LEASE_EXTENSION = timedelta(seconds=17)
"""How long a worker has for a heartbeat, once a sweep has found its lease lapsed. After an outage,
it may wait ten seconds for a request that hangs, and then five before its next try."""

CLOCK_MARGIN_SECONDS = 0.5
"""An extension ends by the store's clock, but the wait for that follows this machine's."""


class LeaseWait:
    """Extends lapsed leases, and times the wait until those extensions end.

    Args:
        stop: ends the wait.
        interval: the time between sweeps during the wait, so that late tasks expire as usual.
            With `timedelta.max`, as in `buquet sweep`, the next sweep comes after the wait.
    """

    def __init__(self, ledger: Ledger, stop: Event | None, interval: timedelta) -> None:
        self.sleep = stop.wait if stop else ledger.store.clock.sleep
        self._ledger = ledger
        self._interval_seconds = interval.total_seconds()
        self._extension_end_by_worker: dict[str, datetime] = {}

    @contextmanager
    def extending_leases(self) -> Iterator[None]:
        """Within the block, extend a lapsed lease once if a visit finds a task that it covers."""
        self._extension_end_by_worker = {}
        self._ledger.workers.extensions[self] = self._extend_lease
        try:
            yield
        finally:
            self._ledger.workers.extensions.pop(self, None)

    def _extend_lease(self, worker_id: str, _lapsed_at: datetime) -> datetime:
        end = self._ledger.now() + LEASE_EXTENSION
        return self._extension_end_by_worker.setdefault(worker_id, end)

    def pauses_until_extensions_end(self) -> Iterator[float]:
        """Yield the seconds to wait before each further sweep; nothing if no lease was extended."""
        if not self._extension_end_by_worker:
            return
        clock = self._ledger.store.clock
        wait = max(self._extension_end_by_worker.values()) - self._ledger.now()
        end = clock.monotonic() + wait.total_seconds() + CLOCK_MARGIN_SECONDS
        while end - clock.monotonic() > self._interval_seconds:
            yield self._interval_seconds
        yield max(end - clock.monotonic(), 0)
