"""Immediate mode: tasks run as they are submitted, by the workers of this process. For tests."""

from __future__ import annotations

import atexit
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager

from buquet.client.eager import Changes
from buquet.client.loop import Join, Loop, current_loop
from buquet.core.commit import Commit
from buquet.core.model import Task
from buquet.errors import ConfigurationError


class Immediate:
    """Runs submitted tasks before `submit` returns. `eager` is the queue, in eager mode.

    Otherwise everything is as usual: the same JSON, the same deadlines, the same handlers.
    """

    def __init__(self, eager: Changes | None = None) -> None:
        self.workers: list[Join] = []
        """Starts each worker of this process for a loop."""
        self.fallbacks: list[Join] = []
        """Starts the workers of sites, which run the tasks that `workers` leave."""
        self.started: list[Callable[..., object]] = []
        """The startup hooks that `workers` have called. A fallback does not call them again."""
        self._eager = eager
        self._closing = ExitStack()

    def on_close(self, stop: Callable[[], object]) -> None:
        """Call a function when the queue is closed, or else when the process exits."""
        self._closing.callback(stop)
        atexit.register(self.close)

    def close(self) -> None:
        """Stop the workers that submits have started."""
        atexit.unregister(self.close)
        self.started.clear()
        self._closing.close()

    @contextmanager
    def held_back(self) -> Iterator[Loop]:
        """Run the tasks submitted within the block at its end, and hide them from other threads.

        Within a handler or a hook, they run in their turn in the current loop.
        """
        if loop := current_loop():
            yield loop
            return
        loop = Loop()
        with loop.collecting():
            yield loop
            loop.run()

    def run(self, submitted: Sequence[Task] = ()) -> None:
        """Run these tasks and all other due tasks: at once, or at the end of `held_back`.

        Raises:
            ConfigurationError: if there is no worker.
            BaseException: in eager mode, see `Eager.raise_error`.
        """
        if not (self.workers or self.fallbacks):
            raise ConfigurationError(
                "Immediate mode needs a worker in the same process, and there is none. "
                "Import the module that creates the Worker for this queue."
            )
        with self.held_back() as loop:
            loop.call(self._all_workers)
            if self._eager is not None:
                loop.eager.add(self._eager, submitted, is_nested=loop.has_begun)

    def _all_workers(self) -> list[Join]:
        return [*self.workers, *self.fallbacks]

    def observe(self, commit: Commit) -> None:
        """Pass a commit to the current eager loop."""
        if loop := current_loop():
            loop.eager.observe(commit)
