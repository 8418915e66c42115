"""Processes many items in parallel. After an error, it starts no more."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterable, Sized
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeVar

from buquet.concurrency.shield import shielded

T = TypeVar("T")
R = TypeVar("R")

DEFAULT_THREADS = 8
"""How many items are processed at a time by default."""


def act_on_each(
    act: Callable[[T], R],
    items: Iterable[T],
    *,
    name: str,
    threads: int = DEFAULT_THREADS,
    key: Callable[[T], object] = id,
) -> Generator[R]:
    """Process items in several threads, and yield the results in the order of the items.

    Items are taken lazily, a few ahead. Items with the same `key` are processed one after another.
    `name` names the threads.

    If an item fails, or the caller is interrupted, no more are started, and the running items end
    before the error is raised. Their results are not yielded, so `act` must itself record any
    result that matters.
    """
    if threads == 1 or (isinstance(items, Sized) and len(items) <= 1):
        yield from map(act, items)
        return
    pool = ThreadPoolExecutor(threads, f"buquet-{name}")
    in_flight: deque[tuple[object, Future[R]]] = deque()
    failures: list[BaseException] = []

    def guarded(item: T) -> R:
        if failures:
            raise failures[0]
        try:
            return act(item)
        except BaseException as error:
            failures.append(error)
            raise

    try:
        for item in items:
            own = key(item)
            _wait_for_all(future for other, future in in_flight if other == own)
            in_flight.append((own, _submit(pool, guarded, item)))
            if len(in_flight) >= 2 * threads:
                yield _result(in_flight.popleft()[1])
        while in_flight:
            yield _result(in_flight.popleft()[1])
    finally:
        with shielded():
            pool.shutdown(cancel_futures=True)


def _submit(pool: ThreadPoolExecutor, act: Callable[[T], R], item: T) -> Future[R]:
    with shielded():
        try:
            return pool.submit(act, item)
        except RuntimeError:  # the system has no more threads; the item is queued all the same
            pool.shutdown()
            raise


def _wait_for_all(futures: Iterable[Future[R]]) -> None:
    with shielded():
        for future in futures:
            future.exception()


def _result(future: Future[R]) -> R:
    with shielded():
        return future.result()
