"""Checks submitted tasks, and merges their options: of the call, the task and its type."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from datetime import datetime
from typing import Any

from attrs import define, evolve

from buquet.client.handler import Handler
from buquet.client.submit import build, resolve, unique
from buquet.client.submit.build import Item
from buquet.client.submit.options import SubmitOptions
from buquet.core.model import Task, function_of
from buquet.errors import (
    HandlerOutdated,
    InvalidOptions,
    InvalidPayload,
    PayloadTooLarge,
    PermanentError,
)

NewTask = tuple[str, Any] | tuple[str, Any, SubmitOptions]
"""A task to submit: its type, its input and its own options, if any."""


@define
class Submission:
    """A submit, as middleware sees it."""

    task_type: str | None
    """The type of the tasks, or None if there may be several."""
    headers: dict[str, str]
    """The headers of the call. Add to them before the `yield`."""
    tasks: Sequence[Task] = ()
    """The stored tasks, after the `yield`."""


class Intake:
    """Turns submitted tasks into items."""

    def __init__(self) -> None:
        self.middleware: list[Callable[[Submission], AbstractContextManager[Any]]] = []
        """The middleware around each submit, outermost first."""
        self.handlers: ChainMap[str, Handler] = ChainMap()
        """The handlers that this process knows, by task type, for their defaults and schemas."""

    def submission(
        self, options: SubmitOptions, task_type: str | None = None
    ) -> AbstractContextManager[Submission]:
        """Run the middleware around a submit. It may change the headers in the options."""
        if "depends_on" in options:
            options["depends_on"] = resolve.needs(options["depends_on"])
        submission = Submission(task_type, resolve.headers(options.get("headers")))
        return self._surround(submission, options) if self.middleware else nullcontext(submission)

    @contextmanager
    def _surround(self, submission: Submission, options: SubmitOptions) -> Iterator[Submission]:
        problem: BaseException | None = None
        with ExitStack() as stack:
            for surround in self.middleware:
                stack.enter_context(surround(submission))
            options["headers"] = submission.headers
            try:
                yield submission
            except BaseException as error:
                problem = error
                raise
        if problem is not None:
            raise problem  # middleware can't swallow it: there is no task to return

    def item(
        self, task_type: str, input: Any, options: SubmitOptions, *, number: int = 0, path: str = ""
    ) -> Item:
        """Check one task.

        Raises:
            InvalidOptions: if it has no valid type.
            InvalidPayload: if its input is not JSON, too large, or against its schema.
        """
        path = f"{path}input"
        handler = self.handlers.get(task_type) if isinstance(task_type, str) else None
        try:
            new = build.item(number, task_type, input, options, path=path)
        except InvalidPayload as error:
            if handler is None or isinstance(error, PayloadTooLarge):
                raise
            input = handler.stored_input(input, path)
            new = build.item(number, task_type, input, options, path=path)
        if handler is not None:
            handler.check_input(input, path)
            new = _with_limit(new, handler)
            if new.is_unique:
                new = evolve(
                    new, default_arguments=handler.default_arguments, aliases=handler.aliases
                )
        return new

    def items(
        self, tasks: Iterable[NewTask], options: SubmitOptions, now: datetime
    ) -> Iterator[Item]:
        """Check many tasks, one after another.

        Raises:
            InvalidOptions: if one is no such tuple, or its options are not valid.
            InvalidPayload: as for `item`; the path begins with `tasks[n]`.
        """
        settled: dict[str, SubmitOptions] = {}
        for number, given in enumerate(tasks):
            if not _is_new_task(given):
                raise InvalidOptions(
                    f"tasks[{number}] must be (task_type, input) or (task_type, input, options), "
                    f"not {_described(given)}."
                )
            task_type, input, *own = given
            merged = settled.get(task_type) if isinstance(task_type, str) else options
            try:
                if merged is None:
                    merged = settled[task_type] = self.options(task_type, options)
                    resolve.terms(merged, now)
                if own:
                    merged = resolve.merged(merged, _snapshot(own[0]))
                    resolve.terms(merged, now)
                new = self.item(task_type, input, merged, number=number, path=f"tasks[{number}].")
                if new.is_unique:
                    unique.key_of(new)
            except InvalidPayload:  # its path says which task it is
                raise
            except (InvalidOptions, TypeError) as error:
                raise type(error)(f"tasks[{number}]: {error}") from error
            yield new

    def options(self, task_type: str, given: SubmitOptions) -> SubmitOptions:
        """Return the options of a submit, with the defaults of its type."""
        # What is no text may not even be hashable; `item` says what is wrong with it.
        handler = self.handlers.get(task_type) if isinstance(task_type, str) else None
        return resolve.merged(handler.defaults, given) if handler else given


def _with_limit(item: Item, handler: Handler) -> Item:
    """Add the key of a task's shared limit, so that workers need not read it while that is full."""
    if handler.functions and (function := function_of(item.task_type, item.input)):
        with suppress(Exception):  # then it is left to a worker that can import it
            handler = handler.functions(function) or handler
    limit = handler.limit
    try:
        return evolve(item, limit=handler.limit_key(limit, item.input).key) if limit else item
    except (PermanentError, HandlerOutdated) as error:
        raise InvalidPayload(
            "input", f"does not fit {handler.name}: {str(error).rstrip('.')}"
        ) from error


def _snapshot(options: SubmitOptions) -> SubmitOptions:
    """Copy options, which a generator may change for its next task."""
    if options.get("headers") is None:
        return {**options}
    return {**options, "headers": resolve.headers(options["headers"])}


def _is_new_task(given: Any) -> bool:
    if not isinstance(given, tuple | list):
        return False
    return len(given) == 2 or (len(given) == 3 and isinstance(given[2], Mapping))


def _described(value: Any) -> str:
    if not isinstance(value, tuple | list):
        return type(value).__name__
    return f"({', '.join(type(each).__name__ for each in value)})"
