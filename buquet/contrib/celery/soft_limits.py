"""Lets a soft time limit reach a task that is using the store when the limit's signal arrives."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from billiard import pool
from celery.exceptions import SoftTimeLimitExceeded

from buquet.concurrency.shield import shielded

_thread = threading.local()


def handle_signal() -> None:
    """Replace the handler of a child in the pool, which would raise while buquet holds a lock."""
    number = pool.SIG_SOFT_TIMEOUT
    if number is not None and signal.getsignal(number) is pool.soft_timeout_sighandler:
        signal.signal(number, _exceed_limit)


def _exceed_limit(*_: object) -> None:
    _thread.signal_count = _signal_count() + 1
    shielded().interrupt_from_signal(SoftTimeLimitExceeded)


def _signal_count() -> int:
    return getattr(_thread, "signal_count", 0)


@contextmanager
def passing_through() -> Iterator[None]:
    """Raise a soft time limit that the block has caught, as an error of a store or of a hook."""
    count_before = _signal_count()
    try:
        yield
    except SoftTimeLimitExceeded:
        raise
    except Exception:
        if _signal_count() == count_before:
            raise
    if _signal_count() != count_before:
        raise SoftTimeLimitExceeded
