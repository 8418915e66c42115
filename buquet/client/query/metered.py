"""A store that can be read only so often, so that no page costs more than it may."""

from __future__ import annotations

import math
import threading
from typing import Any

from buquet.store import Listed, Store, Stored
from buquet.store.base import PAGE


class SpentAll(Exception):
    """Raised when a store has been read as often as it may be."""


class Metered:
    """Counts how often a store is read, and refuses once that is too often.

    Args:
        store: the store.
        most: how many times it may be read.
    """

    def __init__(self, store: Store, most: float = math.inf) -> None:
        self._store = store
        self._most = most
        self._lock = threading.Lock()
        self.spent = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def get(self, key: str, *, unless: str | None = None) -> Stored | None:
        """Read an object, as `Store.get` does."""
        self._spend()
        return self._store.get(key, unless=unless)

    def list(self, prefix: str, *, after: str = "", limit: int = PAGE) -> list[Listed]:
        """List keys, as `Store.list` does."""
        self._spend()
        return self._store.list(prefix, after=after, limit=limit)

    def _spend(self) -> None:
        with self._lock:
            if self.spent >= self._most:
                raise SpentAll
            self.spent += 1
