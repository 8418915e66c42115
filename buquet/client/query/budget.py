"""Limits the requests of a task list or a count."""

import builtins
import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from buquet.store.base import PAGE, Listed, Store, Stored, StoreProxy


class BudgetExhausted(Exception):
    """Raised when a `MeteredStore` has used up its requests."""


class MeteredStore(StoreProxy):
    """Wraps a store, counts its reads, and raises `BudgetExhausted` after `most` of them."""

    def __init__(self, store: Store, most: float = math.inf) -> None:
        super().__init__(store)
        self.most = most
        self._lock = threading.Lock()
        self.spent = 0
        self.has_run_out = False
        """Whether a request was refused or a listing was cut short, so results may be missing."""

    def get(self, key: str, *, unless: str | None = None) -> Stored | None:
        """Read an object, as `Store.get` does."""
        self._count_request()
        return self._store.get(key, unless=unless)

    def list(self, prefix: str, *, after: str = "", limit: int = PAGE) -> builtins.list[Listed]:
        """List keys, as `Store.list` does."""
        self._count_request()
        return self._store.list(prefix, after=after, limit=limit)

    @contextmanager
    def refunding(self) -> Iterator[None]:
        """Give back the requests of a block when it ends, up to a third of the budget."""
        spent_before = self.spent
        yield
        self.spent -= int(min(self.spent - spent_before, self.most / 3))

    def _count_request(self) -> None:
        with self._lock:
            if self.spent >= self.most:
                self.has_run_out = True
                raise BudgetExhausted
            self.spent += 1
