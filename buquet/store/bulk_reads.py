"""The interface of a remote store that can read many objects with one request."""

from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Protocol

from attrs import frozen

from buquet.clock import EPOCH
from buquet.store.base import Listed, Stored

MAX_BYTES_PER_READ = 4 * 2**20
"""A response ends with the object that reaches this size."""


@frozen(kw_only=True)
class ObjectFilter:
    """The conditions by which a search can skip objects."""

    words: Sequence[Sequence[bytes]] = ()
    """The body contains a word from each group, ignoring the case of ASCII letters."""
    written_since: datetime = EPOCH
    updated_before: str = ""
    """If set, an `updated_at` field in the body's JSON sorts before this text."""


class BulkReads(Protocol):
    """Reads many objects with few requests."""

    def read(self, keys: Sequence[str]) -> Iterator[tuple[str, Stored | None]]:
        """Yield each key in order, with its object or None.

        Objects are fetched as you iterate, about `MAX_BYTES_PER_READ` at a time.
        """

    def search(self, prefix: str, wanted: ObjectFilter, *, after: str = "") -> Iterator[Listed]:
        """List the keys under a prefix whose objects pass a filter, and perhaps a few others."""
