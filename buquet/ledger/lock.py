"""Advisory locks, so that only one process at a time does a job such as sweeping.

They save work and requests. Nothing breaks if two processes hold a lock at once.
"""

import json
from datetime import datetime, timedelta

from buquet.clock import EPOCH
from buquet.core import codec, keys
from buquet.core.times import rfc3339
from buquet.ledger.compare_and_set import put_if_unchanged
from buquet.ledger.ledger import Ledger
from buquet.store import Stored


class Lock:
    """A lock with a lease, kept in an object. Its state is cached, to save requests.

    Args:
        max_span: a stored lease that ends further ahead than this is ignored. Otherwise, after the
            clock is set back, it would keep out every process that tries only once.
    """

    def __init__(self, ledger: Ledger, chore: str, max_span: timedelta = timedelta.max) -> None:
        self._max_span = max_span
        self._ledger = ledger
        self._key = keys.lock_key(chore)
        self._etag: str | None = None
        self._until = EPOCH
        self._is_mine = False
        self.note = ""
        """What the last holder has left for the next one."""

    def try_acquire(self, span: timedelta) -> bool:
        """Acquire the lock for a span of time, unless another process holds it.

        Acquiring it again while more than half of the span is left costs no request.
        """
        is_due = self._etag and not self._is_mine and self._until <= self._ledger.now()
        if is_due:
            # Its holder has probably renewed it, and a read costs a twelfth of a refused write.
            self.refresh(span)
        for _ in range(2):
            now = self._ledger.now()
            # A lease that ends more than `span` from now is ignored: the clock has been set back.
            if now < self._until <= now + span:
                if not self._is_mine:
                    return False
                if now + span / 2 < self._until:
                    return True
            if self._write(now + span, span):
                return True
        return False

    def time_left(self) -> timedelta:
        """Return how long the lease lasts as far as this process knows, with no request."""
        return self._until - self._ledger.now()

    def refresh(self, span: timedelta) -> None:
        """Read the lock, to learn whether another process has taken, renewed or released it."""
        if current := self._ledger.store.get(self._key, unless=self._etag):
            self._is_mine = False
            self._remember_holder(current, span)

    def release(self, *, after: timedelta = timedelta(0), note: str = "") -> None:
        """Let another process acquire the lock, at once or after a time, if this one holds it."""
        if not self._is_mine:
            return
        now = self._ledger.now()
        if now < self._until:
            self._write(now + after, after, note=note)

    def _write(self, until: datetime, span: timedelta, note: str = "") -> bool:
        fields: dict[str, object] = {"by": self._ledger.by, "until": rfc3339(until)}
        if note:
            fields["note"] = note
        body = json.dumps(fields).encode()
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
        until, self.note = _parse(current.body, now)
        # Respect the holder's lease for at most `span`. Otherwise, a process that does the job once
        # a day, or has a wrong clock, would lock out those that do it every minute.
        self._until = min(until, now + span) if until - now <= self._max_span else now
        self._etag = current.etag


def _parse(body: bytes, now: datetime) -> tuple[datetime, str]:
    """Return the end of a stored lock's lease, and its holder's note."""
    try:
        fields = codec.loads(body)
        until = max(datetime.fromisoformat(fields["until"]), now)
        return until, str(fields.get("note", ""))
    except ValueError, KeyError, TypeError:
        return now, ""  # nobody holds a lock that can't be read
