"""Outages and kills of one process.

`FaultyStore` wouldn't do. It wraps a store, and so hides that the store is the app's own database.
"""

import threading
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

from buquet import StoreUnavailable
from buquet.clock import SystemClock
from buquet.errors import StoreUnclear
from buquet.testing.faults import Crash

READS = ("get", "get_many", "list", "select")
WRITES = ("put", "commit", "commit_many", "delete", "delete_if")


class Process:
    """Lets the requests of a process through, until a fault strikes."""

    def __init__(self, store):
        self.is_down = False
        self.is_dead = False
        self._fault = None
        self._count = 0
        self._under_way = 0
        self._changed = threading.Condition()
        self._thread = threading.local()
        for name in (*READS, *WRITES):
            if method := getattr(store, name, None):
                setattr(store, name, partial(self._request, method, name in WRITES))

    def expect(self, fault):
        """Start to count requests for a fault, if there is one."""
        self._fault, self._count = fault, 0

    def wait_for_requests(self):
        """Wait for other threads, whose writes would otherwise land in a later step."""
        with self._changed:
            self._changed.wait_for(lambda: not self._under_way)

    def before_sql(self):
        """Count a statement. To die after one is the same as to die before the next request."""
        with self._changed:
            if self._fault and self._fault.kind == "kill":
                self._strikes()
            if self.is_dead:
                raise Crash

    def _strikes(self):
        self._count += 1
        if not (self._fault and self._count == self._fault.number):
            return False
        self.is_dead = self._fault.kind == "kill"
        self.is_down |= self._fault.kind == "outage"
        return True

    def _request(self, method, is_write, /, *arguments, **options):
        if getattr(self._thread, "is_in_request", False):  # a store may call its own methods
            return method(*arguments, **options)
        with self._changed:
            was_working = not (self.is_down or self.is_dead)
            is_last = self._strikes() and was_working and self._fault.takes_effect
            if not is_last:
                self._raise_fault(StoreUnavailable)
            self._under_way += 1
        try:
            self._thread.is_in_request = True
            result = method(*arguments, **options)
        finally:
            self._thread.is_in_request = False
            with self._changed:
                self._under_way -= 1
                self._changed.notify_all()
        if is_last:
            self._raise_fault(StoreUnclear if is_write else StoreUnavailable)
        return result

    def _raise_fault(self, error):
        if self.is_dead:
            raise Crash
        if self.is_down:
            raise error("The store is down.")


@contextmanager
def without_waiting():
    """Skip the pauses between retries, and don't take a busy machine for an outage."""
    with (
        patch.object(SystemClock, "sleep", lambda *_: None),
        patch("buquet.client.transactions.patience.MAX_WAIT_SECONDS", 60),
        patch("buquet.outbox.threads.QUERY_TIMEOUT_SECONDS", 60),
    ):
        yield
