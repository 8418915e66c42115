"""Processes many items in parallel. After an error, it starts no more."""

import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable, Sized
from concurrent.futures import Future, wait
from contextvars import ContextVar
from functools import partial
from typing import Any

from buquet.concurrency.hosts import is_caller_in_atomic, is_in_atomic_block
from buquet.concurrency.shield import shielded
from buquet.concurrency.threads import call_for, start_thread, take_each

DEFAULT_THREADS = 8
"""How many items are processed at a time by default."""

current_hook_block: ContextVar[Any] = ContextVar("buquet_hook_block", default=None)
"""The `events.hooks.HookBlock` of this context. The threads of a fan-out inherit only this,
`current_author` and `is_caller_in_atomic`: with the caller's whole context, all items would share
one store deadline."""

current_author: ContextVar[str | None] = ContextVar("buquet_author", default=None)
"""The user on whose behalf this context changes tasks, in place of the queue's own author."""


def act_on_each[T, R](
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
    free_threads = threading.Semaphore(threads)
    in_flight: deque[tuple[object, Future[R]]] = deque()
    unstarted: deque[Callable[[], None]] = deque()
    failures: list[BaseException] = []
    inherited: dict[ContextVar[Any], object] = {
        current_hook_block: current_hook_block.get(),
        current_author: current_author.get(),
        is_caller_in_atomic: is_in_atomic_block(),
    }

    def guarded(item: T) -> R:
        if failures:
            raise failures[0]
        for variable, value in inherited.items():
            variable.set(value)
        try:
            return act(item)
        except BaseException as error:
            failures.append(error)
            raise

    try:
        for item in items:
            own = key(item)
            result = Future[R]()
            with shielded():
                wait(future for other, future in in_flight if other == own)
                in_flight.append((own, result))
                unstarted.append(partial(call_for, result, guarded, item))
                _add_thread(unstarted, free_threads, name)
            if len(in_flight) >= 2 * threads:
                yield _pop_result(in_flight)
        while in_flight:
            yield _pop_result(in_flight)
    finally:
        with shielded():
            wait([future for _, future in in_flight if not future.cancel()])


def _add_thread(calls: deque[Callable[[], None]], free: threading.Semaphore, name: str) -> None:
    """Start a thread for the calls, if one is free. It never idles, so nobody need stop it."""

    def work() -> None:
        for call in take_each(calls):
            call()
        free.release()
        _add_thread(calls, free, name)  # for a call that came just before the release

    if calls and free.acquire(blocking=False):
        start_thread(work, name=name, daemon=None)  # the process waits for it as for the caller


def _pop_result[R](in_flight: deque[tuple[object, Future[R]]]) -> R:
    with shielded():
        in_flight[0][1].exception()  # it stays in flight if Ctrl-C interrupts the wait
        return in_flight.popleft()[1].result()
