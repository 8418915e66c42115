"""Lets a thread wait for the end of a worker's run, unless the run needs that thread."""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from buquet.concurrency.shield import shielded
from buquet.events.hooks import is_in_handler_or_hook


class RunEnds:
    """The calls of a worker's `run` and `start` that are under way."""

    def __init__(self) -> None:
        self._caller_by_end: dict[threading.Event, tuple[int, int]] = {}
        """The process and the thread of each call, by the event that is set when it returns."""

    @contextmanager
    def under_way(self) -> Iterator[None]:
        """Note a call within the block."""
        end = threading.Event()
        try:
            self._caller_by_end[end] = os.getpid(), threading.get_ident()
            yield
        finally:
            self._caller_by_end.pop(end, None)
            end.set()

    def wait(self) -> None:
        """Wait until the calls have returned, or not at all if they may wait for this thread."""
        calls = self._caller_by_end.copy()
        # A signal handler may have interrupted one of the calls, or a write that holds locks.
        is_interrupting = (os.getpid(), threading.get_ident()) in calls.values()
        if is_interrupting or shielded().is_entered or is_in_handler_or_hook():
            return
        for end, (pid, _) in calls.items():
            if pid == os.getpid():  # a forked child lacks the threads of its parent
                end.wait()
