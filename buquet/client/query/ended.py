"""Finds failed, cancelled and expired tasks through their index."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from datetime import datetime
from functools import lru_cache
from itertools import groupby, islice
from operator import itemgetter

from buquet.core import keys
from buquet.core.index import STRAY_AGE
from buquet.core.keys import EndedKey, minute_of
from buquet.core.model import Task, TaskStatus
from buquet.core.timing import ended_at
from buquet.errors import StoreAccessDenied
from buquet.ledger.ledger import Ledger
from buquet.ledger.reader import OF_ONE_BATCH
from buquet.store import walk

logger = logging.getLogger(__name__)

SORTED_TOGETHER = 50
"""The most batches that are read and sorted before the next task is yielded."""

KEPT_BATCHES = 64
"""How many batches are remembered while walking the index, since several keys may lead to one."""


class EndedIndex:
    """The `ended` keys of a queue, for one walk: it remembers the batches that it has read."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._read = lru_cache(KEPT_BATCHES)(self._read_uncached)

    def tasks(self, status: TaskStatus, since: int, until: int | None) -> Iterator[Task]:
        """Iterate over the tasks that ended in a status between two minutes, newest first."""
        for _, found in groupby(self.walk(status, since, until), key=lambda each: each[0].minute):
            # The time of a key is that of its first task, so some are read and sorted together.
            entries = iter(sorted(found, key=itemgetter(1), reverse=True))
            while some := list(islice(entries, SORTED_TOGETHER)):
                tasks = [task for each in some for task in self.tasks_of(*each)]
                yield from sorted(tasks, key=ended_at, reverse=True)

    def walk(
        self, status: TaskStatus, since: int, until: int | None = None
    ) -> Iterator[tuple[EndedKey, datetime]]:
        """Walk the keys of a status, newest minute first, with the times when they were written."""
        after = "" if until is None else EndedKey(status, until, "").key
        for listed in walk(self._ledger.store, keys.ended_prefix(status), after=after):
            key = keys.parse_ended(listed.key)
            if key is not None and key.minute < since:
                return
            if key is not None:
                yield key, listed.modified

    def tasks_of(self, key: EndedKey, modified: datetime) -> list[Task]:
        """Return the tasks that an ended key lists. Delete an old key that lists none."""
        try:
            tasks, read_at = self._read(key.batch_id)
        except OF_ONE_BATCH as error:
            self._ledger.pass_over(key.batch_id, error)
            return []
        found = [
            task
            for task in tasks
            if task.status is key.status and minute_of(ended_at(task)) == key.minute
        ]
        if not found and read_at - modified > STRAY_AGE:
            self._delete_stale_key(key)
        return found

    def _read_uncached(self, batch_id: str) -> tuple[tuple[Task, ...], datetime]:
        """Read tasks, and return when the read began: a young key may have become wanted since."""
        begun = self._ledger.now()
        loaded = self._ledger.load(batch_id)
        return loaded.batch.tasks if loaded else (), begun

    def _delete_stale_key(self, key: EndedKey) -> None:
        try:
            self._ledger.store.delete([key.key])
        except StoreAccessDenied as error:  # without the right to delete it is left to others
            logger.debug("Could not delete the stale key %s: %s", key.key, error)
