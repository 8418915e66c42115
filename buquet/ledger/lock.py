"""Advisory locks, so that only one process at a time does a job such as sweeping.

They save work and requests. Nothing breaks if two processes hold a lock at once.
"""

from __future__ import annotations

import json
from datetime import datetime, timedelta

from buquet.clock import EPOCH
from buquet.core import codec, keys
from buquet.core.times import rfc3339
from buquet.ledger.compare_and_set import put_if_unchanged
from buquet.ledger.ledger import Ledger
from buquet.store import Stored


class Lock:
    """A lock with a lease, kept in an object. Its state is cached, to save requests."""

    def __init__(self, ledger: Ledger, chore: str) -> None:
        self._ledger = ledger
        self._key = keys.lock_key(chore)
        self._etag: str | None = None
        self._until = EPOCH
        self._is_mine = False

    def try_acquire(self, span: timedelta) -> bool:
        """Acquire the lock for a span of time, unless another process holds it.

        Acquiring it again while more than half of the span is left costs no request.
        """
        is_due = self._etag and not self._is_mine and self._until <= self._ledger.now()
        if is_due:
            # Its holder has probably renewed it, and a read costs a twelfth of a refused write.
            renewed = self._ledger.store.get(self._key, unless=self._etag)
            if renewed:
                self._remember_holder(renewed, span)
        for _ in range(2):
            now = self._ledger.now()
            # If it is further ahead than the span, the clock has been set back since.
            if now < self._until <= now + span:
                if not self._is_mine:
                    return False
                if now + span / 2 < self._until:
                    return True
            if self._write(now + span, span):
                return True
        return False

    def release(self) -> None:
        """Let another process acquire the lock at once, if this process holds it."""
        if not self._is_mine:
            return
        now = self._ledger.now()
        if now < self._until:
            self._write(now, timedelta(0))

    def _write(self, until: datetime, span: timedelta) -> bool:
        body = json.dumps({"by": self._ledger.by, "until": rfc3339(until)}).encode()
        result = put_if_unchanged(
            self._ledger.store, self._key, body, expected=self._etag, tries=self._ledger.tries
        )
        self._is_mine = isinstance(result, str)
        if isinstance(result, str):
            self._etag = result
            self._until = until
        else:
            self._remember_holder(result.current, span)
        return self._is_mine

    def _remember_holder(self, current: Stored | None, span: timedelta) -> None:
        if current is None:
            self._etag = None
            self._until = EPOCH
            return
        now = self._ledger.now()
        # Nobody may hold it for longer than `span`: a process that does the chore once a day,
        # or had a wrong clock, must not keep out those that do it each minute.
        self._until = min(_parse_lease_end(current.body, now), now + span)
        self._etag = current.etag


def _parse_lease_end(body: bytes, now: datetime) -> datetime:
    try:
        return max(datetime.fromisoformat(codec.loads(body)["until"]), now)
    except (ValueError, KeyError, TypeError):
        return now  # nobody holds a lock that can't be read
