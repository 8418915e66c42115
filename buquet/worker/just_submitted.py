"""Tasks that were submitted just before a run began, and are not yet due by the run's clock."""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime

from buquet.clock import STORE_TIME_PRECISION_SECONDS
from buquet.core import keys, timing
from buquet.ledger.ledger import Ledger
from buquet.ledger.reader import SINGLE_BATCH_ERRORS, Loaded
from buquet.store import Listed


class JustSubmitted:
    """Keeps a drain or a burst from ending before tasks that only seem delayed are due.

    Two processes may disagree about the store's time by `STORE_TIME_PRECISION_SECONDS`. So an entry
    that is due within that time may be really delayed, or already due by its writer's clock. Only a
    read of its batch tells which.
    """

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        # Read `latest` before `now`, so that `latest > now` is false if the clock is exact.
        latest = ledger.latest()
        now = ledger.now()
        self._until = now.timestamp() + STORE_TIME_PRECISION_SECONDS if latest > now else 0.0
        self._polled_at = math.inf
        self._nearly_due: list[tuple[keys.Entry, datetime]] = []

    @contextmanager
    def polling(self) -> Iterator[None]:
        """Collect the nearly due entries that a poll within the block lists."""
        self._polled_at = self._ledger.now().timestamp()
        self._nearly_due = []
        try:
            yield
        finally:
            self._polled_at = math.inf

    def note_page(self, page: Sequence[Listed]) -> None:
        """Remember the listed entries that are almost due."""
        if self._polled_at >= self._until:
            return
        for listed in page:
            entry = keys.parse_entry(listed.key)
            if entry and not entry.is_waiting and self._polled_at < entry.due <= self._until:
                self._nearly_due.append((entry, listed.modified))

    def wait(self) -> bool:
        """Wait for a task that is due by its producer's clock, but not yet by this run's clock.

        Return whether to poll again.

        Raises:
            StoreError: if the store can't be reached.
        """
        while self._nearly_due:
            entry, modified = self._nearly_due.pop()
            if self._seconds_until_due(entry) <= 0 or self._is_due(entry, modified):
                self._ledger.store.clock.sleep(max(self._seconds_until_due(entry), 0) + 0.0001)
                return True
        return False

    def _seconds_until_due(self, entry: keys.Entry) -> float:
        return entry.due - self._ledger.now().timestamp()

    def _is_due(self, entry: keys.Entry, modified: datetime) -> bool:
        # A damaged batch is reported later, by the run that finds it due.
        with suppress(*SINGLE_BATCH_ERRORS):
            found = self._ledger.read_entry(entry, modified, optimistic=True, tidy=False)
            if isinstance(found, Loaded):
                now = self._ledger.now()
                return any(timing.is_due(task, now) for task in found.batch.active)
        return False
