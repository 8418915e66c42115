"""Makes a child's copy of its worker from a blueprint.

The worker is imported as a whole where that is possible. One that was created in a function or a
main block is put together from its parts.
"""

from __future__ import annotations

import importlib.util
import inspect
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.machinery import SourceFileLoader
from types import ModuleType
from typing import Any, cast

from attrs import evolve

from buquet.client.queue import Queue
from buquet.client.registry import Registry
from buquet.errors import ConfigurationError
from buquet.handlers.handler import Handler
from buquet.handlers.hooks import Hook
from buquet.process.loading import explaining_import_errors
from buquet.store.location import url_of
from buquet.worker.execute.isolation.blueprint import Blueprint, HandlerReference, Parts, Script
from buquet.worker.execute.isolation.references import SCRIPT, NotImportable, Reference, name_of
from buquet.worker.worker import Worker, parts_of


def rebuild(blueprint: Blueprint) -> Parts:
    """Rebuild the worker, and return its parts.

    Raises:
        ConfigurationError: if one can't be imported, or the queue is not the worker's.
    """
    if blueprint.url == "memory:":
        raise ConfigurationError("It can't reach a queue in memory. Use SQLite, or call drain().")
    sys.argv = blueprint.argv
    with suppress(OSError):  # a handler in a thread may have taken the worker elsewhere
        os.chdir(blueprint.folder)
    with explaining_import_errors("__main__"):
        if blueprint.script is not None:
            _import_script(blueprint.script)
        worker = _worker(blueprint)
        for task_type, handler in blueprint.handlers.items():
            _add_handler(worker, task_type, handler)
        parts = parts_of(worker, blueprint.served)
        for kind, hooks in parts.hooks.items():
            hooks[:] = list(_hooks(kind, blueprint.hooks[kind], hooks))
    if (url := url_of(parts.queue.store)) != blueprint.url:
        raise ConfigurationError(
            f"It connects to {url}, but its worker to {blueprint.url}. "
            "Use a URL that is the same on every import."
        )
    return parts


def _import_script(script: Script) -> None:
    module = ModuleType(SCRIPT)
    module.__file__ = script.path
    sys.modules["__main__"] = sys.modules[SCRIPT] = module
    if script.module is not None:  # for relative imports, and the names of task types
        module.__spec__ = importlib.util.spec_from_file_location(script.module, script.path)
    SourceFileLoader(SCRIPT, script.path).exec_module(module)


def _worker(blueprint: Blueprint) -> Worker:
    with suppress(NotImportable):
        if blueprint.worker is not None:
            return cast(Worker, blueprint.worker.find())
    if blueprint.factory:
        make, *arguments = (_require(each, f"the {each.name} object") for each in blueprint.factory)
        return cast(Worker, make(*arguments))
    registries: list[Registry] = []
    for each in blueprint.registries:
        with suppress(NotImportable):  # it is missed only if it has an isolated handler
            registries.append(each.find())
    return Worker(_queue(blueprint), *registries)


def _queue(blueprint: Blueprint) -> Queue:
    with suppress(NotImportable):
        return cast(Queue, blueprint.queue.find())
    opener = _require(blueprint.opener, "the queue")
    if opener is None:
        raise _refusal("the queue")
    return cast(Queue, opener())


def _add_handler(worker: Worker, task_type: str, handler: HandlerReference) -> None:
    with suppress(ImportError):  # a main block may have imported the module that declares it
        importlib.import_module(handler.module)
    worker.settings = evolve(worker.settings, queue_names=None)  # the parent has chosen
    if task_type not in worker.task_types:
        function = _require(handler.function, f"the handler {handler.function.name}")
        options = {
            name: _require(each, f"the {name} of {task_type!r}")
            for name, each in handler.options.items()
        }
        declared = Handler(task_type, function, options, takes_arguments=handler.takes_arguments)
        parts_of(worker).handlers.add(declared)
    own = parts_of(worker).handlers.handlers[task_type].hooks.middleware
    own[:] = list(_hooks("middleware", handler.middleware, own))


def _hooks(kind: str, wanted: list[Reference], present: list[Hook]) -> Iterator[Hook]:
    """Yield the hooks in the worker's order. Reuse registered hooks, and import the rest."""
    present = present.copy()
    for reference in wanted:
        hook = next((each for each in present if name_of(each) == reference.name), None)
        if hook is not None:
            present.remove(hook)
            yield hook
        else:
            found = _require(reference, f"the {kind} {reference.name}")
            yield contextmanager(found) if inspect.isgeneratorfunction(found) else found


def _require(reference: Reference, what: str) -> Any:
    try:
        return reference.find()
    except NotImportable:
        raise _refusal(what) from None


def _refusal(what: str) -> ConfigurationError:
    return ConfigurationError(
        f"It can't import {what}. Define that at the top level of a module. In a script, put it "
        "above `if __name__ == '__main__':`, and worker.run() below."
    )
