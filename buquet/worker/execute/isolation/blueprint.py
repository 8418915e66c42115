"""Tells a child, which inherits no objects, where to find the parts of its worker."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from attrs import frozen

from buquet.client.queue import Queue
from buquet.client.registry import Registry
from buquet.handlers.handler import Handler
from buquet.handlers.hooks import Hook
from buquet.store.location import url_of
from buquet.worker.execute.isolation.logs import LoggerState, logger_states
from buquet.worker.execute.isolation.references import Reference, try_dumps
from buquet.worker.handlers import HandlerRegistry
from buquet.worker.settings import Settings

_MAIN_BLOCK = re.compile(rb"""__name__\s*==\s*["']__main__|__main__["']\s*==\s*__name__""")


@frozen(kw_only=True)
class Parts:
    """The parts of a worker that an attempt needs."""

    worker: object
    queue: Queue
    registries: tuple[Registry, ...]
    handlers: HandlerRegistry
    middleware: list[Any]
    startup: list[Hook]
    shutdown: list[Hook]

    @property
    def hooks(self) -> dict[str, list[Hook]]:
        """The hook lists that a child also runs, by their names in error messages."""
        return {
            "middleware": self.middleware,
            "submit middleware": self.queue.intake.middleware,
            "startup hook": self.startup,
            "shutdown hook": self.shutdown,
        }


@frozen
class Script:
    """The file that was run as `__main__`."""

    path: str
    module: str | None
    """The module's name, if it was run with `python -m`."""


@frozen(kw_only=True)
class HandlerReference:
    """Lets a child declare a handler that importing its module does not declare."""

    module: str
    function: Reference
    takes_arguments: bool
    middleware: list[Reference]
    """The middleware of the handler's registry."""
    options: dict[str, Reference]
    """The options that matter in a child. The worker applies the others."""

    @classmethod
    def to(cls, handler: Handler) -> HandlerReference:
        """Describe a handler."""
        needed = handler.options.keys() & {"output_schema", "aliases"}
        return cls(
            module=getattr(handler.function, "__module__", None) or "builtins",
            function=Reference.to(handler.function),
            takes_arguments=handler.takes_arguments,
            middleware=[Reference.to(_as_declared(each)) for each in handler.hooks.middleware],
            options={name: Reference.to(handler.options[name]) for name in needed},
        )


@frozen(kw_only=True)
class Blueprint:
    """References to the parts of a worker."""

    argv: list[str]
    folder: Path
    script: Script | None
    worker: Reference | None
    factory: list[Reference]
    """A function that makes the worker, and its arguments."""
    url: str
    queue: Reference
    opener: Reference
    registries: list[Reference]
    handlers: dict[str, HandlerReference]
    """The isolated handlers, by task type."""
    served: tuple[str, ...] | None
    """The task types that the worker has selected, if not all."""
    hooks: dict[str, list[Reference]]
    loggers: list[LoggerState]

    @classmethod
    def of(
        cls, parts: Parts, settings: Settings, task_types: Iterable[str], folder: Path
    ) -> Blueprint:
        """Describe a worker whose handlers of these types are isolated."""
        factory, handlers = settings.factory, parts.handlers.handlers
        is_loaded = not settings.handles_signals  # by the command line, whose factory does the same
        return cls(
            argv=sys.argv,
            folder=folder,
            script=None if is_loaded else _script(),
            worker=None if is_loaded else Reference.to(parts.worker),
            factory=list(map(Reference.to, (factory.func, *factory.args))) if factory else [],
            url=url_of(parts.queue.store),
            queue=Reference.to(parts.queue),
            opener=Reference.to(parts.queue.opener),
            registries=list(map(Reference.to, parts.registries)),
            handlers={name: HandlerReference.to(handlers[name]) for name in task_types},
            served=settings.task_types,
            hooks={
                kind: [Reference.to(_as_declared(each)) for each in hooks]
                for kind, hooks in parts.hooks.items()
            },
            loggers=logger_states(),
        )


def _as_declared(hook: Hook) -> Hook:
    """Return the generator function of a middleware that was wrapped when it was registered."""
    inner: Hook = getattr(hook, "__wrapped__", hook)
    return inner if inspect.isgeneratorfunction(inner) and not try_dumps(hook) else hook


def _script() -> Script | None:
    """Return the main module, unless it lacks a main block: importing it would repeat its work."""
    main = sys.modules["__main__"]
    path = Path(getattr(main, "__file__", ""))
    if not path.is_file() or not _MAIN_BLOCK.search(path.read_bytes()):
        return None
    return Script(str(path), main.__spec__.name if main.__spec__ else None)
