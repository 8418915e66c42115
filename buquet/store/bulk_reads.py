"""The interface of a remote store that can read many objects with one request."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Protocol

from buquet.store.base import Stored

MAX_BYTES_PER_READ = 4 * 2**20
"""A response ends with the object that reaches this size."""


class BulkReads(Protocol):
    """Reads many objects with few requests."""

    def read(self, keys: Sequence[str]) -> Iterator[tuple[str, Stored | None]]:
        """Yield each key in order, with its object or None.

        Objects are fetched as you iterate, about `MAX_BYTES_PER_READ` at a time.
        """
