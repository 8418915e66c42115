"""Reads and writes the records of shared limits."""

from __future__ import annotations

import logging
from datetime import datetime

from attrs import evolve, frozen

from buquet.concurrency.shield import shielded
from buquet.core import codec, keys, slots
from buquet.core.slots import LimitRecord
from buquet.errors import DamagedObject
from buquet.ledger.compare_and_set import Lost, PacedTries, put_if_unchanged
from buquet.ledger.worker_records import WorkerRecords
from buquet.store import Store, Stored

logger = logging.getLogger(__name__)


@frozen
class SavedLimit:
    """A limit's record and its etag."""

    record: LimitRecord
    etag: str | None
    """None if the limit has no object yet."""


@frozen
class LimitRecords:
    """Reads and writes the records of shared limits, by compare-and-set."""

    _store: Store
    _workers: WorkerRecords
    _tries: PacedTries

    def read(self, key: str) -> SavedLimit:
        """Read a limit's record. Return an empty record if there is none."""
        with shielded():
            return _decoded(key, self._store.get(keys.limit_key(key)))

    def write(self, key: str, old: SavedLimit, new: LimitRecord) -> SavedLimit:
        """Replace a limit's record unless it has changed since `old`. Return what is stored now."""
        path, body = keys.limit_key(key), codec.encode_record(new)
        result = put_if_unchanged(self._store, path, body, expected=old.etag, tries=self._tries)
        if isinstance(result, Lost):
            return _decoded(key, result.current)
        return SavedLimit(new, result)

    def without_expired_holders(self, key: str, record: LimitRecord, now: datetime) -> LimitRecord:
        """Return a limit without the holders whose leases had expired at `now`."""
        valid = (
            each
            for each in record.holders
            if now < each.until
            or slots.worker_renews_slots(key, self._workers.read(each.worker_id), now)
        )
        return evolve(record, holders=tuple(valid))


def _decoded(key: str, stored: Stored | None) -> SavedLimit:
    if stored is None:
        return SavedLimit(LimitRecord(), None)
    try:
        return SavedLimit(codec.decode(stored.body, keys.limit_key(key), LimitRecord), stored.etag)
    except DamagedObject as error:
        logger.warning("A limit counts as unused, and will be written anew: %s", error)
        return SavedLimit(LimitRecord(), stored.etag)
