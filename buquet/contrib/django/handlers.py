"""Handlers for `django.tasks`: one per queue name, which delegates to one per function."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Collection
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from inspect import iscoroutinefunction
from typing import Any

from asgiref.sync import async_to_sync
from django.core.exceptions import ImproperlyConfigured, SuspiciousOperation
from django.core.signals import setting_changed

from buquet.contrib.django.compat import InvalidTask, Task, TaskContext, send
from buquet.contrib.django.functions import find
from buquet.contrib.django.parameters import DjangoParameters
from buquet.contrib.django.queues import PREFIX, queue_handlers, site_hooks
from buquet.contrib.django.results import is_django_task, result_of, task_of
from buquet.core.model import Task as StoredTask
from buquet.errors import HandlerOutdated
from buquet.handlers import resolve
from buquet.handlers.handler import TIMEOUT_SECONDS, Handler, submit_options
from buquet.worker import TaskContext as Attempt

TIMEOUT_MARGIN = 0.5
"""Extra seconds before a coroutine is cancelled, so that the worker notices the timeout first."""

LOOKUP_ERRORS = (ImportError, ImproperlyConfigured, InvalidTask, SuspiciousOperation)
"""The errors of `task_of` for an unknown function, backend or queue name."""

cancels: ContextVar[set[Callable[[], object]]] = ContextVar("cancels")
"""Thread-safe callbacks that cancel the current worker's running coroutines."""

_handlers: dict[str, tuple[Task, Handler]] = {}
_limited: dict[str, str] = {}
"""The backends of the functions that have a shared limit, by path."""

setting_changed.connect(lambda **_: _handlers.clear(), weak=False)  # they hold the site's defaults


@dataclass(frozen=True, slots=True, kw_only=True)
class BuquetContext(TaskContext):  # type: ignore[misc]  # Django has no types
    """Django's context, with everything that buquet's `TaskContext` offers."""

    _attempt: Attempt = field(repr=False, compare=False)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._attempt, name)


def handler_of_queue(name: str) -> Handler:
    """Return the handler of a queue name, and register it with the site's queues.

    Raises:
        InvalidOptions: if the name can't be part of a task type.
    """
    task_type = PREFIX + name
    if task_type not in queue_handlers:
        new = Handler(
            task_type, _run, {"queue_name": name}, functions=handler_named, hooks=site_hooks
        )
        queue_handlers.setdefault(task_type, new)
    return queue_handlers[task_type]


def handler_named(path: str) -> Handler | None:
    """Return the handler of the function with this path or alias, if there is one."""
    try:
        task = find(path)
        known = _handlers.get(task.module_path)
        if known is None or known[0] is not task:
            known = _handlers[task.module_path] = task, make_handler(task)
    except (Exception, SystemExit):  # noqa: BLE001 -- an import runs any code; the attempt reports it
        return None
    return known[1]


def make_handler(task: Task) -> Handler:
    """Return a handler with the options of a function.

    Raises:
        InvalidOptions: if one is out of range.
    """
    of_call = ("depends_on", "on_dependency_failure")
    own: Any = {key: it for key, it in getattr(task, "options", {}).items() if key not in of_call}
    backend = task.get_backend()
    of_site: Any = {**getattr(backend, "defaults", {}), **getattr(backend, "handler_defaults", {})}
    options = {**resolve.merged(of_site, own), "queue_name": None}  # Django's own is in the type
    if options.get("limit"):
        _limited[task.module_path] = task.backend
    # Django gives 0 to a function without a priority, and that must not override the site's.
    priority: Any = {"priority": int(task.priority)} if task.priority else {}
    return Handler(
        task.module_path,
        task.func,
        options,
        takes_arguments=True,
        hooks=site_hooks,
        parameters=DjangoParameters(task, _run),
        defaults=submit_options(own) | priority,
    )


def limited_handlers(backends: Collection[str]) -> list[Handler]:
    """Return the handlers of these backends' imported functions that have a shared limit."""
    paths = [path for path, backend in _limited.copy().items() if backend in backends]
    imported = [path for path in paths if path.rpartition(".")[0] in sys.modules]
    return list(filter(None, map(handler_named, imported)))


def _run(input: Any, context: Attempt) -> Any:  # noqa: ARG001 -- the result has it
    task = _task_to_run(context.task)
    result = result_of(context.task, task)
    send("task_started", result)
    own = [BuquetContext(task_result=result, _attempt=context)] if task.takes_context else []
    call = partial(task.func, *own, *result.args, **result.kwargs)
    if iscoroutinefunction(task.func):
        handler = handler_named(task.module_path)
        usual = handler.timeout_seconds if handler else TIMEOUT_SECONDS
        limit = context.task.timeout_seconds or usual
        call = partial(async_to_sync(_await_with_timeout), limit + TIMEOUT_MARGIN, call)
    return call()


def _task_to_run(stored: StoredTask) -> Task:
    try:
        return task_of(stored)
    except LOOKUP_ERRORS as error:
        if not is_django_task(stored):
            raise
        raise HandlerOutdated(
            f"This worker can't load {stored.input['task']}: {str(error).rstrip('.')}."
        ) from error


async def _await_with_timeout(seconds: float, call: Callable[[], Awaitable[Any]]) -> Any:
    """Await a call with a timeout. The watchdog's exception would not reach a coroutine."""
    task: Any = asyncio.current_task()
    cancel = partial(asyncio.get_running_loop().call_soon_threadsafe, task.cancel)
    cancels.get().add(cancel)
    try:
        async with asyncio.timeout(seconds):
            return await call()
    finally:
        cancels.get().remove(cancel)
