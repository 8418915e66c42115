"""Keeps the attempts and hooks that share a thread apart, and gets their output written."""

import select
import sys
from contextlib import suppress
from contextvars import Context, copy_context
from io import IOBase
from typing import Any

from buquet.concurrency.fork import holding_off_forks
from buquet.concurrency.hosts import fork_sentry_scopes


def own_context() -> Context:
    """Return a copy of the current context, from which nothing that is set gets back."""
    context = copy_context()
    context.run(fork_sentry_scopes)
    return context


def flush_output(*, patience: float = 0) -> None:
    """Flush stdout and stderr. To a file or a pipe, Python holds output back until it exits.

    A stream that has no room within `patience` seconds is skipped. Without patience, so is an
    adapter, as for a logger: it may need a lock that a waiting fork holds.
    """
    for current, original in ((sys.stdout, sys.__stdout__), (sys.stderr, sys.__stderr__)):
        stream: Any = current if patience or isinstance(current, IOBase) else original
        with suppress(Exception):  # closed, or its disk is full
            # A reader that stalls would hold up every task. A file has none.
            is_file = getattr(stream, "seekable", lambda: False)()
            if is_file or has_room(stream, patience):
                with holding_off_forks():  # a child would inherit the stream's lock, and hang
                    stream.flush()


def has_room(stream: Any, timeout: float) -> bool:
    """Return whether a stream or a descriptor can be written within `timeout`; True if unknown."""
    with suppress(AttributeError, TypeError, OSError):  # Windows and eventlet have no `poll`
        poll = select.poll()
        poll.register(stream, select.POLLOUT)
        return bool(poll.poll(timeout * 1000))
    return True
