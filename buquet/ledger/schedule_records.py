"""Reads and writes the stored schedules of a queue."""

import logging
from datetime import datetime, timedelta
from functools import partial

from attrs import define, field, frozen

from buquet.concurrency.shield import shielded
from buquet.core import codec, keys
from buquet.core.schedule import Schedule
from buquet.errors import DamagedObject
from buquet.ledger.compare_and_set import Lost, PacedTries, put_if_unchanged
from buquet.store import Listed, Store, walk
lazy from buquet.core.owners import Owners
lazy from buquet.ledger.shared_records import read_record, write_record

logger = logging.getLogger(__name__)

OWNERS_KEY = "schedule-owners.json"

MIN_CACHEABLE_AGE = timedelta(seconds=2)
"""How old a stored schedule must be before it is cached. The cache detects changes by modification
time, which on S3 has whole seconds, so it would miss a second write within the same second."""


@frozen
class SavedSchedule:
    """A stored schedule and its etag."""

    schedule: Schedule
    etag: str


@define(eq=False)
class ScheduleRecords:
    """Reads, caches and writes schedules, and the record of their owners."""

    _store: Store
    _tries: PacedTries
    _cache: dict[str, tuple[datetime, SavedSchedule]] = field(factory=dict)
    """Cached schedules by key, each with the modification time of its object."""

    def read(self, name: str) -> SavedSchedule | None:
        """Read a schedule; None if there is none.

        Raises:
            DamagedObject: if it can't be read.
        """
        key = keys.schedule_key(name)
        with shielded():
            stored = self._store.get(key)
        if stored is None:
            return None
        return SavedSchedule(codec.decode_schedule(stored.body, key), stored.etag)

    def listed(self) -> list[Listed]:
        """List the schedules, and drop deleted schedules from the cache."""
        found = list(walk(self._store, keys.SCHEDULES))
        known = self._cache
        self._cache = {each.key: known[each.key] for each in found if each.key in known}
        return found

    def current(self, listed: Listed) -> SavedSchedule | None:
        """Return a listed schedule, from the cache if unchanged; None if it is gone or damaged."""
        modified, saved = self._cache.get(listed.key, (None, None))
        if modified != listed.modified:
            now = self._store.now()
            try:
                saved = self.read(listed.key.removeprefix(keys.SCHEDULES).removesuffix(".json"))
            except DamagedObject as error:
                logger.warning("Skipping a schedule: %s", error)
                return None
            if saved is not None and now - listed.modified >= MIN_CACHEABLE_AGE:
                self._cache[listed.key] = listed.modified, saved
        return saved

    def write(self, schedule: Schedule, etag: str | None) -> SavedSchedule | None:
        """Replace the schedule with this etag; None if another write came first."""
        key = keys.schedule_key(schedule.name)
        body = codec.encode_record(schedule)
        result = put_if_unchanged(self._store, key, body, expected=etag, tries=self._tries)
        return None if isinstance(result, Lost) else SavedSchedule(schedule, result)

    def delete(self, name: str) -> None:
        """Delete a schedule."""
        self._store.delete([keys.schedule_key(name)])

    def read_owners(self) -> tuple[Owners, str | None]:
        """Read which app declares which schedules, and the etag of that record."""
        owners, etag = read_record(
            self._store,
            OWNERS_KEY,
            partial(codec.decode, kind=Owners),
            partial(
                logger.warning, "The owners of schedules are unknown until their next sync: %s"
            ),
        )
        return owners or Owners(), etag

    def write_owners(self, owners: Owners, etag: str | None) -> bool:
        """Replace the record of schedule owners if it has this etag. Return whether it had."""
        return write_record(self._store, OWNERS_KEY, owners, etag, self._tries)
