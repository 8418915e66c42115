"""Installs signal handlers for this process, and removes them in its forked children."""

import signal
import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from buquet.concurrency.fork import Forkable, watch_forks

NO_SIGPIPE = getattr(socket, "MSG_NOSIGNAL", 0)
"""A flag for `send` that suppresses SIGPIPE, which the application may have made fatal."""


@contextmanager
def signal_handlers(numbers: Iterable[int], handler: Callable[[int, Any], None]) -> Iterator[None]:
    """Handle signals within the block, unless they are ignored or a host program handles them.

    Only the main thread may do so. A handler may fork, and `multiprocessing` ends its processes by
    SIGTERM. So a forked child gets back the signal handlers that this process had before.
    """
    left_alone = (signal.SIG_IGN, None)  # None: not set by Python
    depth = len(_handlers.stack)
    has_replaced_any = False
    try:
        for number in numbers:
            if signal.getsignal(number) not in left_alone:
                has_replaced_any = True
                _handlers.stack.append((number, signal.signal(number, handler)))
        yield
    finally:
        # If this block replaced nothing, it may be in another thread, and must not restore the
        # handlers that the main thread has replaced.
        if has_replaced_any:
            _handlers.restore(depth)


class _ReplacedHandlers(Forkable):
    """The process's stack of replaced signal handlers, which a forked child restores in order."""

    def __init__(self) -> None:
        self.stack: list[tuple[int, Any]] = []
        self._blocked: Iterable[int] = ()
        watch_forks(self)

    def restore(self, depth: int) -> None:
        """Restore replaced signal handlers until only `depth` are left on the stack."""
        while len(self.stack) > depth:
            signal.signal(*self.stack.pop())

    def before_fork(self) -> None:
        """Block the signals, since Python would lose one that reaches the child too early."""
        self._blocked = signal.pthread_sigmask(signal.SIG_BLOCK, dict(self.stack))

    def after_fork_in_parent(self) -> None:
        """Unblock the signals."""
        signal.pthread_sigmask(signal.SIG_SETMASK, self._blocked)

    def after_fork_in_child(self) -> None:
        """Restore the original handlers, detach the parent's wakeup pipe, and unblock signals."""
        if self.stack:
            signal.set_wakeup_fd(-1)
        self.restore(0)
        signal.pthread_sigmask(signal.SIG_SETMASK, self._blocked)


_handlers = _ReplacedHandlers()
