"""Describes a worker, so that a child process can import its own copy of each part."""

import importlib
import inspect
import logging
import re
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

from attrs import frozen

from buquet.client.queue import Queue
from buquet.client.registry import Registry
from buquet.handlers.handler import Handler
from buquet.handlers.hooks import Hook, TaskHooks
from buquet.store.names import url_of
from buquet.worker.execute.isolation.channel import (
    Channel,
    LogForwarder,
    name_of,
    try_dumps,
    try_loads,
)
from buquet.worker.handlers import HandlerRegistry
from buquet.worker.settings import Settings

_MAIN_GUARD_PATTERN = re.compile(rb"""__name__\s*==\s*["']__main__|__main__["']\s*==\s*__name__""")


class NotImportable(Exception):
    """Raised if a child can't import or unpickle an object that its worker has."""


@frozen
class Reference:
    """Locates an object by the module-level variables that hold it, or else by its pickle."""

    name: str
    variables: tuple[tuple[str, str], ...]
    pickled: bytes | None

    @classmethod
    def to(cls, value: object) -> Reference:
        """Create a reference to `value`. It may not work in the child, where `find` then raises."""
        is_data = isinstance(value, str | list | tuple | set | frozenset | None)
        return cls(name_of(value), () if is_data else _globals_holding(value), try_dumps(value))

    def find(self) -> Any:
        """Import the object, or raise `NotImportable`."""
        for module, variable in self.variables:
            with suppress(ImportError, AttributeError):
                found = getattr(importlib.import_module(module), variable)
                # The child doesn't run the script's main block, so the variable may still hold a
                # placeholder that the main block replaces.
                if name_of(found) == self.name:
                    return found
        found = try_loads(self.pickled)
        if name_of(found) != self.name:
            raise NotImportable(self.name)
        return found


@frozen(kw_only=True)
class WorkerParts:
    """The parts of a worker that an attempt needs."""

    worker: object
    queue: Queue
    registries: tuple[Registry, ...]
    handlers: HandlerRegistry
    task_hooks: TaskHooks

    @property
    def hooks(self) -> dict[str, list[Hook]]:
        """The lists of hooks that a child also runs, keyed by the name that error messages use."""
        return {
            "middleware": self.task_hooks.middleware,
            "submit middleware": self.queue.intake.middleware,
            "startup hook": self.task_hooks.startup,
            "shutdown hook": self.task_hooks.shutdown,
        }


@frozen
class Script:
    """The file that was run as `__main__`."""

    path: str
    module: str | None
    """The module's name, if it was run with `python -m`."""


@frozen(kw_only=True)
class HandlerReference:
    """Describes a handler, so that a child can declare it if importing its module does not."""

    module: str
    function: Reference
    takes_arguments: bool
    middleware: list[Reference]
    """The middleware of the handler's registry."""
    options: dict[str, Reference]
    """The handler's options that a child needs. The worker process applies the others itself."""

    @classmethod
    def to(cls, handler: Handler) -> HandlerReference:
        """Describe a handler."""
        needed = handler.options.keys() & {"output_schema", "forget_output", "aliases"}
        return cls(
            module=getattr(handler.function, "__module__", None) or "builtins",
            function=Reference.to(handler.function),
            takes_arguments=handler.takes_arguments,
            middleware=[
                Reference.to(_unwrap_middleware(each)) for each in handler.hooks.middleware
            ],
            options={name: Reference.to(handler.options[name]) for name in needed},
        )


@frozen
class LoggerState:
    """The configuration of one of the worker's loggers."""

    name: str
    level: int
    propagate: bool
    has_handlers: bool

    def apply(self, channel: Channel) -> None:
        """Configure the child's logger of this name, and forward its records if necessary.

        Log handlers that are set up on import exist in the child too, and are left alone: their
        filters and formatters may need the child's context variables. Those of a script's main
        block exist only in the worker.
        """
        logger = logging.getLogger(self.name)
        logger.setLevel(self.level)
        logger.propagate = self.propagate
        if self.has_handlers and not _has_handlers(logger):
            logger.addHandler(LogForwarder(self.name, channel))


@frozen(kw_only=True)
class Blueprint:
    """Everything that a child needs to rebuild its worker, as picklable references."""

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
    max_memory: int | None

    @classmethod
    def of(
        cls, parts: WorkerParts, settings: Settings, task_types: Iterable[str], folder: Path
    ) -> Blueprint:
        """Describe a worker whose handlers of these types are isolated."""
        factory: Any = settings.factory  # mypy takes a `partial` for a method
        handlers = parts.handlers.handlers
        # Only the command line turns `handles_signals` off. It has loaded the worker, and its
        # factory loads the worker again in the child.
        is_loaded = not settings.handles_signals
        return cls(
            argv=sys.argv,
            folder=folder,
            script=None if is_loaded else _main_script(),
            worker=None if is_loaded else Reference.to(parts.worker),
            factory=list(map(Reference.to, (factory.func, *factory.args))) if factory else [],
            url=url_of(parts.queue.store),
            queue=Reference.to(parts.queue),
            opener=Reference.to(parts.queue.opener),
            registries=list(map(Reference.to, parts.registries)),
            handlers={name: HandlerReference.to(handlers[name]) for name in task_types},
            served=settings.task_types,
            hooks={
                kind: [Reference.to(_unwrap_middleware(each)) for each in hooks]
                for kind, hooks in parts.hooks.items()
            },
            loggers=_logger_states(),
            max_memory=settings.max_memory,
        )


def _globals_holding(value: object) -> tuple[tuple[str, str], ...]:
    return tuple(
        (name, variable)
        for name, module in sys.modules.copy().items()
        # Skip lazy modules, because inspecting them would import them.
        if type(module) is ModuleType
        for variable, held in vars(module).copy().items()
        if held is value
    )


def _unwrap_middleware(hook: Hook) -> Hook:
    """Return the generator function of a middleware that was wrapped when it was registered."""
    inner: Hook = getattr(hook, "__wrapped__", hook)
    return inner if inspect.isgeneratorfunction(inner) and not try_dumps(hook) else hook


def _main_script() -> Script | None:
    """Return the main script, for a child to import; None if it has no `__main__` guard.

    Without that guard, importing the script would run its work again.
    """
    main = sys.modules["__main__"]
    path = Path(getattr(main, "__file__", ""))
    if not path.is_file() or not _MAIN_GUARD_PATTERN.search(path.read_bytes()):
        return None
    return Script(str(path), main.__spec__.name if main.__spec__ else None)


def _logger_states() -> list[LoggerState]:
    loggers = [logging.root, *logging.root.manager.loggerDict.copy().values()]
    return [
        LoggerState(logger.name, logger.level, logger.propagate, _has_handlers(logger))
        for logger in loggers
        if isinstance(logger, logging.Logger)
    ]


def _has_handlers(logger: logging.Logger) -> bool:
    return not all(isinstance(each, logging.NullHandler) for each in logger.handlers)
