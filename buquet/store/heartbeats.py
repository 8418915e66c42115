"""Marks the requests on which a worker's lease depends, so that a store can put them first."""

from collections.abc import Callable
from contextvars import ContextVar, copy_context
from functools import wraps

_is_heartbeat = ContextVar("buquet_is_heartbeat", default=False)


def is_heartbeat() -> bool:
    """Return whether a worker's heartbeat depends on the current request.

    If your store has only a few connections, reserve one for these requests. Otherwise, a busy
    worker can lose its lease while it waits for a connection, and its tasks run again elsewhere.
    """
    return _is_heartbeat.get()


def as_heartbeat[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Wrap a function so that `is_heartbeat` is true for its requests."""

    @wraps(function)
    def run(*args: P.args, **kwargs: P.kwargs) -> T:
        context = copy_context()
        context.run(_is_heartbeat.set, True)
        return context.run(function, *args, **kwargs)

    return run
