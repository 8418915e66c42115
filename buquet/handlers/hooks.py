"""Registers hooks and middleware, for all tasks of a worker or for the tasks of a registry."""

import functools
import inspect
from collections.abc import Callable, Mapping
from contextlib import contextmanager
from typing import Any, Protocol

from attrs import define, field

from buquet.errors import ConfigurationError
lazy from buquet.values.function import signature_of

Hook = Callable[..., object]


class HandlerWithHooks(Protocol):
    """The part of a handler that is needed to report on its tasks."""

    @property
    def hooks(self) -> TaskHooks:
        """The hooks of the registry that has declared the handler."""

    @property
    def is_logged_by_host(self) -> bool:
        """Whether another program runs its attempts, and logs how each has ended."""

    @property
    def is_at_most_once(self) -> bool:
        """Whether a task that is cut off fails, however many retries it has left."""

    def declared_type(self, stored_type: str) -> str:
        """Return one of the types that this handler serves, without any queue that calls chose."""


@define(eq=False, kw_only=True)
class TaskHooks:
    """The hooks of a registry or a worker, by event."""

    startup: list[Hook] = field(factory=list)
    shutdown: list[Hook] = field(factory=list)
    middleware: list[Any] = field(factory=list)
    start: list[Hook] = field(factory=list)
    success: list[Hook] = field(factory=list)
    retry: list[Hook] = field(factory=list)
    failed: list[Hook] = field(factory=list)
    error: list[Hook] = field(factory=list)
    expired: list[Hook] = field(factory=list)
    cancelled: list[Hook] = field(factory=list)
    handlers: Mapping[str, HandlerWithHooks] = field(factory=dict)
    """The worker's handlers, by task type. Empty for a registry."""
    worker: object = field(factory=object)
    """An object that identifies the worker that these hooks belong to. Copies of this `TaskHooks`
    that omit some hooks share it."""


class HookDecorators:
    """The public decorators of `Worker` and `Registry` that fill their `TaskHooks`."""

    _task_hooks: TaskHooks

    def on_startup[F: Callable[..., Any]](self, hook: F) -> F:
        """Register a hook that runs before the worker starts. An exception in it ends the run.

        If `--queue-name` or `--types` excludes all of a registry's own and included functions, the
        worker skips that registry's `on_startup` and `on_shutdown` hooks.

        Raises:
            ConfigurationError: if the hook isn't a plain function, or takes the wrong arguments.
                This applies to all hooks.
        """
        return register(hook, self._task_hooks.startup)

    def on_shutdown[F: Callable[..., Any]](self, hook: F) -> F:
        """Register a hook that runs after the worker has stopped.

        An isolated handler's child process gets three seconds for this hook, or one second if the
        process is being replaced. A killed child skips the hook.
        """
        return register(hook, self._task_hooks.shutdown)

    def middleware[F: Callable[..., Any]](self, surround: F) -> F:
        """Register middleware that wraps each attempt, in the handler's thread.

        Your function receives the `TaskContext`. It must either return a context manager or yield
        once, as with `contextlib.contextmanager`. If it raises an exception, the attempt fails.

        The middleware that you register first is the outermost, and a worker's middleware wraps a
        registry's middleware.
        """
        return register_middleware(surround, self._task_hooks.middleware)

    def on_start[F: Callable[..., Any]](self, hook: F) -> F:
        """Register a hook that receives each task that this worker starts.

        The handler does not wait for the hook.
        """
        return register(hook, self._task_hooks.start, "task")

    def on_success[F: Callable[..., Any]](self, hook: F) -> F:
        """Register a hook that receives each task that this worker has completed."""
        return register(hook, self._task_hooks.success, "task")

    def on_error[F: Callable[..., Any]](self, hook: F) -> F:
        """Register a hook that receives the task and the exception of each failed attempt.

        If the attempt finishes the task, this hook runs before the final status's hook, such as
        `on_failed`. It isn't called when a task is rescheduled, waits for newer code or loses its
        worker.
        """
        return register(hook, self._task_hooks.error, "task", "exception")

    def on_retry[F: Callable[..., Any]](self, hook: F) -> F:
        """Register a hook that receives each task that fails in this worker and will be retried."""
        return register(hook, self._task_hooks.retry, "task")

    def on_failed[F: Callable[..., Any]](self, hook: F) -> F:
        """Register a hook that receives each task that ends as `failed`."""
        return register(hook, self._task_hooks.failed, "task")

    def on_expired[F: Callable[..., Any]](self, hook: F) -> F:
        """Register a hook that receives each task that ends as `expired`."""
        return register(hook, self._task_hooks.expired, "task")

    def on_cancelled[F: Callable[..., Any]](self, hook: F) -> F:
        """Register a hook that receives each task that ends as `cancelled`."""
        return register(hook, self._task_hooks.cancelled, "task")


def hooks_of(owner: HookDecorators) -> TaskHooks:
    """Return the hooks registered on a worker or registry.

    This is a function, since a method would become part of their public API.
    """
    return owner._task_hooks  # noqa: SLF001


def register[F: Callable[..., Any]](hook: F, hooks: list[Hook], *names: str) -> F:
    """Add a hook to a list. Raise `ConfigurationError` unless it accepts these parameters."""
    require_plain_function(hook)
    try:
        signature_of(hook).bind(*names)
    except TypeError:
        raise ConfigurationError(
            f"{name_of(hook)} can't be used for this hook: it must take ({', '.join(names)})."
        ) from None
    except ValueError:  # a builtin without a signature
        pass
    hooks.append(hook)
    return hook


def register_middleware[F: Callable[..., Any]](surround: F, middleware: list[Any]) -> F:
    """Add middleware to a list. A generator function is wrapped as a context manager."""
    manager = contextmanager(surround) if inspect.isgeneratorfunction(surround) else surround
    require_plain_function(manager)
    middleware.append(manager)
    return surround


def require_plain_function(function: Callable[..., object]) -> None:
    """Raise `ConfigurationError` if `function` is async, a generator, or not callable."""
    if not callable(function):
        raise ConfigurationError(f"{function!r} is not a function, and can't be called.")
    inner: Any = function
    while isinstance(inner, functools.partial):
        inner = inner.func
    for kind, is_kind in _ASYNC_OR_GENERATOR_CHECKS.items():
        if is_kind(inner) or is_kind(getattr(inner, "__call__", None)):  # noqa: B004 -- its code
            raise ConfigurationError(
                f"{name_of(inner)} is {kind}, and calling it runs nothing. "
                "Make it a plain function; to run a coroutine in it, use asyncio.run()."
            )


def name_of(function: Callable[..., object]) -> str:
    """Return the name of a function, for messages."""
    return getattr(function, "__qualname__", repr(function))


_ASYNC_OR_GENERATOR_CHECKS: dict[str, Callable[[Any], bool]] = {
    "a coroutine function (async def)": inspect.iscoroutinefunction,
    "an asynchronous generator function": inspect.isasyncgenfunction,
    "a generator function (it has a yield)": inspect.isgeneratorfunction,
}
