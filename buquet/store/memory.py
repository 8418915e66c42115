"""A store in memory, for tests. It is as strict as S3."""

import builtins
import itertools
import threading
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable
from datetime import datetime

from buquet.clock import Clock, SystemClock
from buquet.concurrency.fork import renew_lock_after_fork
from buquet.store.base import PAGE, Change, Conflict, Listed, Store, Stored, commit_in_steps


class MemoryStore(Store):
    """A store in memory. Every call is atomic, and the data is lost when the process exits."""

    def __init__(self, clock: Clock | None = None) -> None:
        self.clock: Clock = clock or SystemClock()
        self._objects: dict[str, tuple[Stored, datetime]] = {}
        self._keys: list[str] = []  # code points sort as their UTF-8 bytes do
        self._etags = (f'"{n:x}"' for n in itertools.count(1))
        self._lock = threading.RLock()
        renew_lock_after_fork(self, threading.RLock)

    def get(self, key: str, *, unless: str | None = None) -> Stored | None:
        """Return an object, or None if it doesn't exist or its etag equals `unless`."""
        with self._lock:
            stored, _ = self._objects.get(key, (None, None))
        return None if stored is None or stored.etag == unless else stored

    def put(
        self, key: str, body: bytes, *, if_match: str | None = None, if_absent: bool = False
    ) -> str | Conflict:
        """Write an object, on a condition if one is given; return its new etag."""
        with self._lock:
            old = self.get(key)
            if if_absent and old:
                return Conflict()
            if if_match and (old is None or old.etag != if_match):
                return Conflict()
            if old is None:
                insort(self._keys, key)
            etag = next(self._etags)
            self._objects[key] = Stored(bytes(body), etag), self.now()
            return etag

    def commit(self, change: Change) -> str | Conflict:
        """Write the new entries, put the object if its condition holds, delete the old entries."""
        with self._lock:
            return commit_in_steps(self, change, self.delete)

    def delete(self, keys: Iterable[str]) -> None:
        """Delete objects in bulk; missing ones are fine."""
        with self._lock:
            for key in keys:
                if self._objects.pop(key, None):
                    del self._keys[bisect_left(self._keys, key)]

    def delete_if(self, key: str, etag: str) -> bool:
        """Delete an object if it has this etag; return whether that was so."""
        with self._lock:
            stored = self.get(key)
            if stored is None or stored.etag != etag:
                return False
            self.delete([key])
            return True

    def list(self, prefix: str, *, after: str = "", limit: int = PAGE) -> builtins.list[Listed]:
        """Return the keys that start with `prefix` and sort after `after`, in order."""
        with self._lock:
            begin = max(bisect_left(self._keys, prefix), bisect_right(self._keys, after))
            page = self._keys[begin : begin + min(limit, PAGE)]
            return [Listed(key, self._objects[key][1]) for key in page if key.startswith(prefix)]

    def now(self) -> datetime:
        """Return the clock's time."""
        return self.clock.now()
