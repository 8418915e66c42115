"""Reads objects in parallel: all at once, or for a list in rounds that grow as it is read."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from attrs import define, field

from buquet.concurrency.fan_out import DEFAULT_THREADS, act_on_each
from buquet.store import MemoryStore, Store
from buquet.store.base import LocalSqlStore, Stored, StoreProxy

READS_PER_READ_AHEAD = 8
"""A round takes one more batch for every so many that were read before it. So a list that is
abandoned has wasted at most an eighth of its reads."""

MAX_READS_PER_THREAD = 8
"""Limits a round, since all its batches are in memory together."""

REQUESTS_PER_READ = 4
"""What a round allows for each batch. Rounds shrink to one batch as a budget of requests runs out,
so that no race between threads decides where a list ends."""


def reading_threads(store: Store) -> int:
    """Return how many threads should read a store. They help only while it waits for a network."""
    return 1 if isinstance(store, LocalSqlStore | MemoryStore) else DEFAULT_THREADS


def read_each[T, R](
    store: Store, read: Callable[[T], R], items: Iterable[T], key: Callable[[T], object] = id
) -> Iterator[R]:
    """Read all items in parallel, and yield the results in order. Those with one `key` take turns.

    Threads read ahead of the caller, which should therefore take every result.
    """
    return act_on_each(read, items, name="read", threads=reading_threads(store), key=key)


@define
class ReadAhead:
    """Sizes and runs the rounds of one list.

    No thread runs between rounds, so the list's reader may stop at any time, or fork.
    """

    _threads: int
    _requests_left: Callable[[], float] = lambda: math.inf
    advance: Callable[[int], object] = lambda _: None
    """Is called with the number of batches after each round."""
    _done: int = field(default=0, init=False)

    @property
    def size(self) -> int:
        """How many batches the next round should read."""
        wanted = min(1 + self._done // READS_PER_READ_AHEAD, self._threads * MAX_READS_PER_THREAD)
        return int(max(min(wanted, self._requests_left() / REQUESTS_PER_READ), 1))

    def read[T, R](
        self, read: Callable[[T], R], items: Sequence[T], key: Callable[[T], object] = id
    ) -> list[R]:
        """Run a round, and return its results in order. Items with the same `key` take turns."""
        found = list(act_on_each(read, items, name="list", threads=self._threads, key=key))
        self.count(len(items))
        return found

    def count(self, batches: int) -> None:
        """Note that some batches have been read."""
        self._done += batches
        self.advance(batches)


class PrefetchedStore(StoreProxy):
    """Answers `get` from the result of a bulk read."""

    def __init__(self, store: Store, found: Mapping[str, Stored | None]) -> None:
        super().__init__(store)
        self.get = found.get
