"""Calls functions in other threads, and lets threads take turns.

A `ThreadPoolExecutor` would refuse all work once the main thread has ended.
"""

import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from buquet.concurrency.fork import note_end_of_thread

is_worker_thread = ContextVar("buquet_worker_thread", default=False)
"""Whether this thread belongs to a worker."""

_turns: WeakKeyDictionary[object, dict[tuple[int, type], threading.RLock]] = WeakKeyDictionary()
"""Each owner's lock, by process and type of lock: a forked child lacks its parent's threads."""

THREADS_INHERIT_CONTEXT = bool(getattr(sys.flags, "thread_inherit_context", False))
"""Whether a new thread gets its starter's context variables, as on free-threaded Python."""


def empty_context() -> Context:
    """Return a context without the caller's variables, like that of a new thread on any build."""
    context = Context()
    # Free-threaded Python keeps `catch_warnings` in a variable. Elsewhere, it covers all threads.
    for variable, value in copy_context().items():
        if variable.name == "_warnings_context":
            context.run(variable.set, value)
    return context


def new_thread(
    target: Callable[[], object], *, name: str, daemon: bool | None = True
) -> threading.Thread:
    """Return an unstarted thread that inherits no context variables.

    Otherwise, a worker that starts during a web request would run every task inside that request.
    """

    def run() -> None:
        try:
            target()
        finally:
            note_end_of_thread()

    options: dict[str, Any] = {"context": empty_context()} if THREADS_INHERIT_CONTEXT else {}
    return threading.Thread(target=run, name=f"buquet-{name}", daemon=daemon, **options)


def start_thread(target: Callable[[], None], *, name: str, daemon: bool | None) -> None:
    """Call a function in a new thread, or in this one if no other can be started."""
    try:
        new_thread(target, name=name, daemon=daemon).start()
    except RuntimeError:  # the system has no more threads, or Python is shutting down
        target()


def call_in_thread[T](function: Callable[..., T], *arguments: Any, name: str) -> Future[T]:
    """Call a function in a daemon thread, which the caller may abandon."""
    future: Future[T] = Future()
    start_thread(partial(call_for, future, function, *arguments), name=name, daemon=True)
    return future


def call_for[T](future: Future[T], function: Callable[..., T], *arguments: Any) -> None:
    """Call a function and give its outcome to a future, unless that is cancelled."""
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(function(*arguments))
        except BaseException as error:  # noqa: BLE001 -- raised in the thread that waits
            future.set_exception(error)


def taking_turns(owner: object) -> AbstractContextManager[object]:
    """Return the lock that lets one thread at a time make requests for `owner`.

    The owner can't keep a lock itself. One that was made before gevent patched `threading`, as
    under gunicorn's `--preload`, wouldn't work for greenlets. A context manager written in Python
    wouldn't do either, because an exception from a signal handler can skip its cleanup.
    """
    lock = threading.RLock()
    return _turns.setdefault(owner, {}).setdefault((os.getpid(), type(lock)), lock)


def take_each[T](items: deque[T]) -> Iterator[T]:
    """Remove and yield items until none is left. Several threads may do so at once."""
    with suppress(IndexError):
        while True:
            yield items.popleft()
