"""The children of a run: started on demand, at most one per thread, and reused."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial

from buquet.clock import SystemClock
from buquet.errors import ConfigurationError
from buquet.worker.execute.isolation.blueprint import Blueprint, Parts
from buquet.worker.execute.isolation.child import Child
from buquet.worker.execute.processes import current_folder
from buquet.worker.settings import Settings

SHUTDOWN_SECONDS = 3.0
"""How long idle children have for their shutdown hooks when the worker stops."""


class ChildPool:
    """Lends children to the threads of a worker. None outlives its `with` block."""

    def __init__(self, parts: Parts, settings: Settings) -> None:
        handlers = parts.handlers.handlers
        served = [handlers[name] for name in settings.task_types or handlers if name in handlers]
        isolated = sorted({each.task_type for each in served if each.options.get("isolate")})
        self._describe = partial(Blueprint.of, parts, settings, isolated, current_folder())
        self._blueprint = self._describe() if isolated else None
        """Made on demand for the functions of `django.tasks`, which only their tasks name."""
        self._handlers = parts.handlers
        self._lock = threading.Lock()
        self._idle: list[Child] = []
        self._busy: set[Child] = set()
        self.is_closed = False

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.close()
        now = SystemClock().monotonic
        end = now() + SHUTDOWN_SECONDS
        while self._idle:
            self._idle.pop().stop(end - now())

    def check(self, is_stopped: Callable[[], bool]) -> None:
        """Start the first child, if any handler is isolated.

        Raises:
            ConfigurationError: if it can't run them all.
        """
        try:
            if self._blueprint is not None:
                self.give_back(self.take(is_stopped))
        except ConfigurationError:
            if not is_stopped():
                raise

    def take(self, is_stopped: Callable[[], bool] = lambda: False) -> Child:
        """Return a child that is ready for a task.

        Raises:
            ConfigurationError: if none can be started.
        """
        try:
            return self._reuse() or self._start(is_stopped)
        except (ConfigurationError, OSError) as error:
            raise ConfigurationError(
                f"The child process for isolate=True can't start. {error}"
            ) from None

    def _reuse(self) -> Child | None:
        with self._lock:
            while self._idle and not self.is_closed:
                child = self._idle.pop()
                if child.is_alive:
                    self._busy.add(child)
                    return child
                child.stop(0)
        return None

    def _start(self, is_stopped: Callable[[], bool]) -> Child:
        with self._lock:
            if self.is_closed:
                raise ConfigurationError("The worker is stopping.")
            if self._blueprint is None:
                self._blueprint = self._describe()
            child = Child(self._handlers)
            self._busy.add(child)
        try:
            child.load(self._blueprint, is_stopped)
        except BaseException:
            child.kill()
            self.give_back(child)
            raise
        return child

    def give_back(self, child: Child) -> None:
        """Keep a child for the next task, if it has survived."""
        with self._lock:
            self._busy.discard(child)
            if child.is_alive and not self.is_closed:
                self._idle.append(child)
                return
        child.stop(0)

    def close(self) -> None:
        """Kill the children that are at work, and ask the others to exit."""
        with self._lock:
            self.is_closed = True
            for child in self._busy:
                child.kill()
            for child in self._idle:
                child.ask_to_exit()
