"""Reads and writes the records of shared limits."""

import logging
from datetime import datetime
from functools import partial

from attrs import evolve, frozen

from buquet.core import codec, keys, slots
from buquet.core.slots import Holder, LimitRecord
from buquet.ledger.compare_and_set import PacedTries
from buquet.ledger.worker_records import WorkerRecords
from buquet.store import Store
lazy from buquet.ledger.shared_records import read_record, write_record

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
        record, etag = read_record(
            self._store,
            keys.limit_key(key),
            partial(codec.decode, kind=LimitRecord),
            partial(logger.warning, "A limit counts as unused, and will be written anew: %s"),
        )
        return SavedLimit(record or LimitRecord(), etag)

    def write(self, key: str, old: SavedLimit, new: LimitRecord) -> bool:
        """Replace a limit's record unless it has changed since `old`. Return whether it did."""
        return write_record(self._store, keys.limit_key(key), new, old.etag, self._tries)

    def without_expired_holders(self, key: str, record: LimitRecord, now: datetime) -> LimitRecord:
        """Return a limit without the holders whose leases had expired at `now`."""

        def is_valid(holder: Holder) -> bool:
            if now < holder.until:
                return True
            worker = self._workers.read(holder.worker_id)
            if slots.worker_renews_slots(key, worker, now):
                return True
            lapsed_at = max(holder.until, worker.lease_expires_at) if worker else holder.until
            return now < self._workers.extension_end(holder.worker_id, lapsed_at)

        return evolve(record, holders=tuple(filter(is_valid, record.holders)))
