"""Immediate mode: tasks run as they are submitted, by the workers of this process. For tests."""

from __future__ import annotations

import atexit
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager

from buquet.core.model import Task
from buquet.errors import ConfigurationError


class Immediate:
    """Runs what has been submitted before `submit` returns.

    Otherwise everything is as usual: the same JSON, the same deadlines, the same handlers.
    """

    def __init__(self) -> None:
        self.workers: list[Callable[[], object]] = []
        """One for each worker of this process: runs what is due."""
        self.fallbacks: list[Callable[[], object]] = []
        """Those of sites, which run what the others leave."""
        self._here = _Here()
        self._closing = ExitStack()

    def on_close(self, stop: Callable[[], object]) -> None:
        """Call a function when the queue is closed, or else when the process exits."""
        self._closing.callback(stop)
        atexit.register(self.close)

    def close(self) -> None:
        """Stop the workers that submits have started."""
        atexit.unregister(self.close)
        self._closing.close()

    @contextmanager
    def held_back(self) -> Iterator[None]:
        """Run what this thread submits within the block only at its end."""
        was_running, self._here.is_running = self._here.is_running, True
        try:
            yield
        finally:
            self._here.is_running = was_running
        self.run()

    def run(self, submitted: Sequence[Task] = ()) -> None:  # noqa: ARG002 -- for eager mode
        """Run what is due. Inside a handler, only note that there is more to run.

        Raises:
            ConfigurationError: if there is no worker.
        """
        if not (self.workers or self.fallbacks):
            raise ConfigurationError(
                "Immediate mode needs a worker in the same process, and there is none. "
                "Import the module that creates the Worker for this queue."
            )
        self._here.has_more = True
        if self._here.is_running:
            return
        self._here.is_running = True
        try:
            self._drain()
        finally:
            self._here.is_running = False

    def _drain(self) -> None:
        while self._here.has_more:
            self._here.has_more = False
            for drain in (*self.workers, *self.fallbacks):
                drain()


class _Here(threading.local):
    """Per thread: whether it is running tasks."""

    is_running = False
    has_more = False
