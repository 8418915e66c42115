"""Calls functions in other threads, and lets threads take turns.

A `ThreadPoolExecutor` would refuse all work once the main thread has ended.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, TypeVar

T = TypeVar("T")

_turns: dict[tuple[int, object], threading.Event] = {}
"""The end of each current turn, by process and owner: a forked child lacks its parent's threads."""


def start_thread(target: Callable[[], None], *, name: str, daemon: bool | None) -> None:
    """Call a function in a new thread, or in this one if no other can be started."""
    try:
        threading.Thread(target=target, name=f"buquet-{name}", daemon=daemon).start()
    except RuntimeError:  # the system has no more threads, or Python is shutting down
        target()


def call_in_thread(function: Callable[..., T], *arguments: Any, name: str) -> Future[T]:
    """Call a function in a daemon thread, which the caller may abandon."""
    future: Future[T] = Future()
    start_thread(partial(call_for, future, function, *arguments), name=name, daemon=True)
    return future


def call_for(future: Future[T], function: Callable[..., T], *arguments: Any) -> None:
    """Call a function and give its outcome to a future, unless that is cancelled."""
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(function(*arguments))
        except BaseException as error:  # noqa: BLE001 -- raised in the thread that waits
            future.set_exception(error)


@contextmanager
def taking_turns(owner: object) -> Iterator[None]:
    """Let one thread at a time into a block that makes requests for `owner`.

    A lock would not do. One that was made before gevent patched `threading`, as under gunicorn's
    `--preload`, blocks all greenlets, also the one that holds it.
    """
    key = os.getpid(), owner
    own = threading.Event()
    try:
        while (other := _turns.setdefault(key, own)) is not own:
            other.wait()
        yield
    finally:
        if _turns.get(key) is own:
            del _turns[key]
        own.set()


def take_each(items: deque[T]) -> Iterator[T]:
    """Remove and yield items until none is left. Several threads may do so at once."""
    with suppress(IndexError):
        while True:
            yield items.popleft()
