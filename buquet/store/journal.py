"""The journal, which lets a list find a bucket's recent batches without listing all keys.

The index has a batch until its entry is deleted. Before entries are deleted, a record names them:

    journal/{countdown}_{count}_{digest}
    journal/{countdown}_1_{the entry's key, with ~ for each slash}

So each batch is in the index or in the journal, whoever dies and whenever. The countdown is in
milliseconds, and makes the newest record sort first. The body has the keys, one on each line. The
second form saves a list the read of a record, which on a quiet queue has a single entry.
"""

import hashlib
import logging
import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import NamedTuple

from buquet.clock import EPOCH
from buquet.errors import (
    DamagedObject,
    StoreAccessDenied,
    StoreError,
    StoreRefused,
    StoreUnavailable,
    StoreUnclear,
)
from buquet.store.base import Change, Store

logger = logging.getLogger(__name__)

JOURNAL = "journal/"

START_KEY = "locks/journal-start"
"""The object that says since when the journal is whole. It is not under `JOURNAL`, since a process
that may not write records must be able to say so."""

SKIP_AHEAD = timedelta(hours=1)
"""How far a process that may not write records moves the journal's start into the future. It then
makes no request for the journal until that time is near."""

MAX_TRIES = 10
"""How often the start is written while other processes keep changing it first."""

_ENTRIES = "ready/"
_LAST_MILLISECOND = 10**14 - 1
_MILLISECOND = timedelta(milliseconds=1)
_MAX_NAME_CHARS = 240  # file systems allow 255
_RECORD_KEY = re.compile(rf"{JOURNAL}(\d{{14}})_([1-9]\d{{0,8}})_([^/]+)", re.ASCII)


class Record(NamedTuple):
    """A record, as its key describes it."""

    key: str
    at: datetime
    """No change that led to the record is later than this."""
    entry_count: int
    entry_in_key: str | None


class Journal:
    """Writes the records of a store, and keeps the time since which none is missing."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._known_start: datetime | None = None
        """The stored start is no earlier than this, since it only moves forward."""
        self._skips_until = EPOCH
        self._has_warned = False

    def record_and_delete(self, keys: Sequence[str]) -> None:
        """Delete objects. The entries among them are recorded first, or else they stay."""
        entries = [key for key in keys if key.startswith(_ENTRIES)]
        try:
            self.record(entries)
        except StoreError:
            # These are forgotten inputs, which must not outlive their tasks because of a list.
            self._store.delete([key for key in keys if not key.startswith(_ENTRIES)])
            raise
        self._store.delete(keys)

    def record(self, entries: Sequence[str]) -> None:
        """Write one record of entries. If the store forbids that, tell lists not to rely on it.

        Raises:
            StoreError: if neither could be done.
        """
        if not entries or (now := self._store.latest()) < self._skips_until:
            return
        body = "\n".join(entries).encode()
        try:
            self._store.put(_record_key(now, entries, body), body)
        except StoreUnclear as error:  # a record too many does no harm, and nothing is decided
            raise StoreUnavailable(f"The journal could not be written: {error}") from error
        except (StoreAccessDenied, StoreRefused) as error:
            self._skip_records(now, error)
            return
        self.ensure_start()

    def changes_to_record(self, keys: Sequence[str]) -> list[Change]:
        """Return the record of any entries among `keys`, for the transaction that deletes them."""
        entries = [key for key in keys if key.startswith(_ENTRIES)]
        if not entries:
            return []
        body = "\n".join(entries).encode()
        key = _record_key(self._store.latest(), entries, body)
        return [Change(key, body, None, is_conditional=False, begun=self._store.clock.monotonic())]

    def ensure_start(self) -> None:
        """Write the journal's start after a record, unless it is known to exist."""
        if self._known_start is None:
            with suppress(StoreError):  # lists are only slower until a later record has done it
                self.move_start(EPOCH)

    def _skip_records(self, now: datetime, error: StoreError) -> None:
        self.move_start(now + SKIP_AHEAD)
        self._skips_until = now + SKIP_AHEAD
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "The journal can't be written, so lists of a large queue will be slow. Allow this "
                "program to write under %s. %s",
                JOURNAL,
                error,
            )

    def move_start(self, moment: datetime) -> None:
        """Say that records from before a time may be missing. The start never moves back.

        If there is no start yet, it is no earlier than the present.
        """
        if self._known_start is not None and moment <= self._known_start:
            return
        for _ in range(MAX_TRIES):
            stored = self._store.get(START_KEY)
            old = _parse_start(stored.body) if stored else None
            new = max(moment, old or self._store.latest())
            if new == old or self._write_start(new, stored.etag if stored else None):
                self._known_start = new
                return
        raise StoreUnavailable(f"Other processes keep changing {START_KEY!r}.")

    def _write_start(self, start: datetime, etag: str | None) -> bool:
        body = start.isoformat().encode()
        with suppress(StoreUnclear):  # the next read tells
            answer = self._store.put(START_KEY, body, if_match=etag, if_absent=etag is None)
            return isinstance(answer, str)
        return False


def journal_of(store: Store) -> Journal | None:
    """Return the journal of a `BucketStore`, also through a wrapper. Other stores have none."""
    journal: Journal | None = getattr(store, "entry_journal", None)
    return journal


def read_start(store: Store) -> datetime | None:
    """Read since when no process that knows the journal has left out a record; None if unknown."""
    stored = store.get(START_KEY)
    return _parse_start(stored.body) if stored else None


def _parse_start(body: bytes) -> datetime | None:
    try:
        start = datetime.fromisoformat(body.decode())
    except ValueError:
        return None
    return start if start.tzinfo else None


def _record_key(at: datetime, entries: Sequence[str], body: bytes) -> str:
    start = f"{key_before(at)}_{len(entries)}_"
    key = start + entries[0].replace("/", "~")
    if len(entries) == 1 and len(key) <= _MAX_NAME_CHARS:
        return key
    return start + hashlib.sha256(body).hexdigest()[:16]


def key_before(moment: datetime) -> str:
    """Return a key that sorts before the records that are as old as a time, or older."""
    milliseconds = -((EPOCH - moment) // _MILLISECOND)  # rounded up
    return f"{JOURNAL}{_LAST_MILLISECOND - max(milliseconds, 0):014d}"


def parse_record_key(key: str) -> Record | None:
    """Parse the key of a record; None if buquet did not write it."""
    match = _RECORD_KEY.fullmatch(key)
    if match is None:
        return None
    countdown, count, rest = match.groups()
    at = EPOCH + (_LAST_MILLISECOND - int(countdown)) * _MILLISECOND
    entry = rest.replace("~", "/")
    return Record(key, at, int(count), entry if entry.startswith(_ENTRIES) else None)


def read_entries(store: Store, record: Record) -> list[str]:
    """Return the keys of the entries that a record names.

    Raises:
        DamagedObject: if the record is gone, or not as it was written.
    """
    if record.entry_in_key:
        return [record.entry_in_key]
    stored = store.get(record.key)
    if stored is None:
        raise DamagedObject(record.key, "it is gone")
    entries = stored.body.decode(errors="replace").split("\n")
    if _record_key(record.at, entries, stored.body) != record.key:
        raise DamagedObject(record.key, "its content does not match its key")
    return entries
