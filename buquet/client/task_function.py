"""A function that is declared as a task, and submitted like a call."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import update_wrapper
from itertools import count
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Protocol, TypeVar, Unpack, cast

from buquet.client import capture
from buquet.client.queue import Queue
from buquet.core.model import Task
from buquet.errors import InvalidOptions, InvalidPayload
from buquet.handlers import naming, resolve
from buquet.handlers.handler import Handler
from buquet.handlers.options import SubmitOptions
from buquet.handlers.parameters import Parameters

P = ParamSpec("P")
R = TypeVar("R")


class _HasQueue(Protocol):
    @property
    def queue(self) -> Queue: ...


def no_attribute(function: object, name: str, verb: str) -> AttributeError:
    """Return the error for a missing attribute, with advice for the verbs of other queues."""
    is_verb = name in ("delay", "apply_async", "send", "schedule", "enqueue", "submit")
    advice = f". Write .{verb}(…), or .using(…).{verb}(…) with options." if is_verb else ""
    text = f"{type(function).__name__!r} object has no attribute {name!r}{advice}"
    return AttributeError(text, name=name, obj=function)


class TaskFunction(Generic[P, R]):
    """A function that can be submitted as a task. Calling it runs the plain function."""

    def __init__(
        self, registry: _HasQueue, handler: Handler, options: SubmitOptions | None = None
    ) -> None:
        self._registry = registry
        self.handler = handler
        self._parameters = cast(Parameters, handler.parameters)
        self._options: SubmitOptions = options or {}
        update_wrapper(self, handler.function)

    def __repr__(self) -> str:
        return f"<task {self.task_type}>"

    if not TYPE_CHECKING:  # which would then accept any attribute

        def __getattr__(self, name: str) -> Any:
            raise no_attribute(self, name, "submit")

    def __reduce__(self) -> str:
        """Pickle the task by name, like a plain function: a handler may use a process pool."""
        return self.handler.name

    @property
    def task_type(self) -> str:
        """The type of its tasks."""
        return self.handler.task_type

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the plain function."""
        return cast(R, self.handler.function(*args, **kwargs))

    def using(self, **options: Unpack[SubmitOptions]) -> TaskFunction[P, R]:
        """Return the same task function with different options for its submits, such as a delay."""
        return TaskFunction(self._registry, self.handler, resolve.merged(self._options, options))

    def submit(self, *args: P.args, **kwargs: P.kwargs) -> Task:
        """Store a task that calls the function with these arguments.

        Raises:
            TypeError: if the function does not take these arguments.
            ConfigurationError: if its registry has no queue yet.
            BuquetError: as `Queue.submit` does.
        """
        task_type, input, options = self._call_of(args, kwargs)
        return self._registry.queue.submit(task_type, input, **options)

    def prepare(self, *args: P.args, **kwargs: P.kwargs) -> tuple[str, Any, SubmitOptions]:
        """Capture a call as `submit` would, for `Queue.submit_many` with different tasks.

        It copies the arguments and options, and runs the queue's submit middleware.

        Raises:
            TypeError: if the function does not take these arguments.
        """
        queue = None
        with suppress(Exception):  # it may have no queue yet, no settings or no current app
            queue = self._registry.queue
        return capture.prepare(queue, self._call_of(args, kwargs))

    def _call_of(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> capture.Call:
        schema = self.handler.options.get("input_schema")
        return self.task_type, self._parameters.bind(args, kwargs, schema), self._options

    def submit_many(self, calls: Iterable[Mapping[str, Any]]) -> list[Task]:
        """Store many tasks, with one write per batch.

        Args:
            calls: the arguments of each, by name.

        Raises:
            TypeError: if the function does not take some of these arguments; nothing is stored.
            BuquetError: as `Queue.submit_many` does.
        """

        def bound(number: int, call: Mapping[str, Any]) -> Any:
            try:
                self._parameters.require_object(call)
                return self._call_of((), dict(**call))[:2]
            except InvalidPayload as error:
                error.path = f"tasks[{number}].{error.path}"
                raise

        # A generator may change an argument for its next call, so the queue must copy each in turn.
        inputs = map(bound, count(), calls)
        given = list(inputs) if isinstance(calls, Sequence) else inputs
        return self._registry.queue.submit_many(given, **self._options)

    def result(self, task: Task) -> R:
        """Return the output of one of its tasks, converted to the function's return type.

        Raises:
            TaskNotCompleted: as `Task.result` does.
            InvalidPayload: if the output can't be converted.
            InvalidOptions: if the task belongs to another function.
        """
        given: object = task
        if not isinstance(given, Task):
            kind = type(given).__name__
            raise TypeError(f"Pass a task, such as queue.wait(id), not a value of type {kind}.")
        handler = self.handler
        is_own = task.task_type in (self.task_type, *handler.aliases)
        if not is_own and task.task_type not in naming.aliases(handler.function, self.task_type):
            raise InvalidOptions(
                f"Task {task.id!r} is of type {task.task_type!r}, not {self.task_type!r}."
            )
        return cast(R, self._parameters.types.result(task.result(), task.output_defaults))
