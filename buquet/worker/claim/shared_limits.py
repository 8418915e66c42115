"""Reads and writes the objects of shared limits, as the scheduler decides."""

import logging
from typing import NamedTuple

from attrs import define, evolve, field

from buquet.core.slots import RATE_RESERVATION_SECONDS
from buquet.errors import BuquetError
from buquet.ledger.ledger import Ledger
from buquet.ledger.limit_records import SavedLimit
from buquet.worker.dispatcher import Dispatcher
from buquet.worker.lock_files import LockFile
from buquet.worker.messages import REREAD_PAUSE_SECONDS, LimitRequest, LimitWrite

logger = logging.getLogger(__name__)

MAX_WRITE_TRIES = 5
"""How often a write of a shared limit is tried, if other workers keep changing it first."""

LIMIT_RECORD_CACHE_SECONDS = 0.1
"""How long a shared limit's record is reused after a read, for a conditional write. This is short,
since a write that fails on an outdated record costs more than another read."""


class _CachedLimit(NamedTuple):
    saved: SavedLimit
    fresh_until: float


@define(eq=False)
class SharedLimits:
    """Takes and returns a worker's slots and starts of shared limits, in the store."""

    _ledger: Ledger
    _dispatcher: Dispatcher
    _lock_file: LockFile
    keys_with_slots: tuple[str, ...] = field(default=(), init=False)
    """The limits in which the worker had or was taking slots, at its last write of a limit."""
    _keys_being_asked: set[str] = field(factory=set, init=False)
    _cache: dict[str, _CachedLimit] = field(factory=dict, init=False)
    """The limits that were just found to have room, by key. Guarded by the scheduler's lock."""

    def ask(self, request: LimitRequest) -> bool:
        """Check a limit, or take or give back slots and starts. Return whether the store was asked.

        Raises:
            StoreError: if the limit can't be read or written, unless the request only gives back.
        """
        with self._dispatcher.scheduling() as scheduler:
            if not scheduler.begin_limit_request(request):
                return False
            self._keys_being_asked.add(request.key)
            now = self._ledger.store.clock.monotonic()
            self._cache = {key: each for key, each in self._cache.items() if now < each.fresh_until}
            cached = self._cache.pop(request.key, None)
        saved = cached.saved if cached and request.tasks else None
        pause = REREAD_PAUSE_SECONDS
        written = None
        try:
            for _ in self._ledger.tries(MAX_WRITE_TRIES):
                saved = saved or self._ledger.limits.read(request.key)
                is_done, written = self._try_request(request, saved)
                if is_done:
                    pause = 0
                    break
                saved = None
            else:
                pause = RATE_RESERVATION_SECONDS * self._ledger.rng.random()
        except BuquetError as error:
            if request.limit:
                raise
            logger.warning("Could not give back unused slots of a limit: %s", error)
        finally:
            with self._dispatcher.scheduling() as scheduler:
                scheduler.limit_request_ended(request, written, pause)
                self._keys_being_asked.discard(request.key)
            self._dispatcher.timer.wake()
        return True

    def confirm_slots(self, key: str, worker_id: str, count: int) -> bool:
        """Return whether a worker still has `count` slots, after it has renewed a lapsed lease."""
        ledger = self._ledger
        for _ in ledger.tries(MAX_WRITE_TRIES):
            saved = ledger.limits.read(key)
            slots = sum(each.slots for each in saved.record.holders if each.worker_id == worker_id)
            if slots < count:
                return False
            # A peer that saw the expired lease may be about to take the slots. Rewriting the record
            # makes that peer's conditional write fail.
            if ledger.limits.write(key, saved, evolve(saved.record, write=ledger.random_hex(12))):
                return True
        return False

    def _try_request(
        self, request: LimitRequest, saved: SavedLimit
    ) -> tuple[bool, LimitWrite | None]:
        """Try a request once. Return whether it is done, and the write that took effect, if any."""
        ledger = self._ledger
        key = request.key
        record = saved.record
        if record.holders:
            with self._dispatcher.scheduling() as scheduler:
                is_short = scheduler.is_short_of_slots(request, record)
            if is_short:
                record = ledger.limits.without_expired_holders(key, record, ledger.now())
        with self._dispatcher.scheduling() as scheduler:
            write = scheduler.limit_read(request, record, ledger.rng.random())
            if write is None:
                if not (request.tasks or scheduler.verdict(request.kind, key).is_long_wait):
                    fresh_until = ledger.store.clock.monotonic() + LIMIT_RECORD_CACHE_SECONDS
                    self._cache[key] = _CachedLimit(SavedLimit(record, saved.etag), fresh_until)
                return True, None
            self.keys_with_slots = (*scheduler.status().limits, *self._keys_being_asked)
        self._lock_file.update()
        new = evolve(write.record, write=ledger.random_hex(12))
        if not ledger.limits.write(key, saved, new):
            return False, None
        return True, write._replace(record=new)
