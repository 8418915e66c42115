"""Selects tasks by the exact values of their arguments."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from attrs import define, field

from buquet.core import codec, payload
from buquet.core.calls import is_celery_call, is_django_call, shown_input
from buquet.core.model import Task
from buquet.errors import InvalidOptions, InvalidPayload
from buquet.handlers.handler import Handler
lazy from buquet.core import texts
lazy from buquet.values.encode import encode

HandlerLookup = Callable[[str, Any], Handler | None]
"""Returns the handler for a task's type and input, if this process knows it."""

CallArguments = Callable[[Task], tuple[Mapping[str, Any], Sequence[Any]]]
"""Returns the arguments of a Celery app's call by name, and those whose names are unknown."""


@define(eq=False)
class ArgumentFilter:
    """Tests whether tasks were submitted with some arguments.

    Django stores positional arguments without their names, so only the function can tell those.
    The filter remembers the functions that it lacked, for a warning.
    """

    values: Mapping[str, Any]
    """The wanted values as JSON, by name."""
    _handler_of: HandlerLookup
    _arguments_of_call: CallArguments
    _unknown_functions: set[str] = field(factory=set, init=False)
    _calls_without_names: set[str] = field(factory=set, init=False)

    @classmethod
    def of(
        cls, given: Mapping[Any, Any], handler_of: HandlerLookup, of_call: CallArguments
    ) -> ArgumentFilter:
        """Return the filter for typed values, or raise `InvalidOptions`."""
        if not given or not all(isinstance(name, str) for name in given):
            raise InvalidOptions(f"input needs at least one argument, by name, not {given!r}.")
        try:
            return cls(payload.copy(encode(dict(given), "input")), handler_of, of_call)
        except InvalidPayload as error:
            raise InvalidOptions(f"No task can match this filter: {error}") from error

    def matches(self, task: Task) -> bool:
        """Return whether a task has all the wanted arguments."""
        given = self._arguments_of(task)
        return isinstance(given, dict) and all(
            name in given and _comparable(given[name]) == _comparable(value)
            for name, value in self.values.items()
        )

    def _arguments_of(self, task: Task) -> Any:
        if is_celery_call(task.headers):
            return self._arguments_of_celery_call(task)
        if not is_django_call(task.task_type, task.input):
            return shown_input(task.input)
        args, kwargs = task.input["args"], task.input["kwargs"]
        if not (isinstance(args, list) and isinstance(kwargs, dict)):
            return None
        # Finding a function may take an import, so do that only if the task may match.
        others = [value for name, value in self.values.items() if name not in kwargs]
        if others and all(value in args for value in others):
            if handler := self._handler_of(task.declared_type, task.input):
                return handler.parameters.input_to_validate(task.input)
            self._unknown_functions.add(task.name)
        return kwargs

    def _arguments_of_celery_call(self, task: Task) -> Any:
        named, unnamed = self._arguments_of_call(task)
        others = [value for name, value in self.values.items() if name not in named]
        if others and all(each in unnamed for each in others):
            self._calls_without_names.add(task.name)
        return named

    @property
    def notice(self) -> str:
        """A warning that tasks were left out because their function is unknown; or else empty."""
        names = texts.some(sorted(self._unknown_functions | self._calls_without_names))
        if not names:
            return ""
        advice = (
            "Run this where the functions are known, as with manage.py buquet."
            if self._unknown_functions
            else "Their sender didn't know the function, so search the input for the value instead."
        )
        return (
            f"Can't tell the names of the positional arguments of {names}, so those tasks are "
            f"left out. {advice}"
        )


def _comparable(value: Any) -> Any:
    """Return JSON in a form in which `true` differs from 1, though 1.0 does not."""
    if isinstance(value, dict):
        return {name: _comparable(each) for name, each in value.items()}
    if isinstance(value, list):
        return list(map(_comparable, value))
    return value is True, value is False, value


def parse_input_filter(text: str | None, arguments: Iterable[str]) -> str | dict[str, Any] | None:
    """Return the filter `input` for what a user has typed: a text, or arguments as `NAME=VALUE`.

    >>> parse_input_filter(None, ["order=1234", "to=ann", 'code="7"'])
    {'order': 1234, 'to': 'ann', 'code': '7'}
    """
    values: dict[str, Any] = {}
    for argument in arguments:
        name, equals, value = argument.partition("=")
        if not (name and equals):
            raise InvalidOptions(
                f"{argument!r} is not an argument. Write NAME=VALUE, e.g. order=1234."
            )
        if name in values:
            raise InvalidOptions(f"The argument {name!r} is given twice. Search for one value.")
        try:
            values[name] = codec.loads(value)
        except ValueError:
            values[name] = value
    if values and text is not None:
        raise InvalidOptions("Filter by the input's text or by its arguments, not both.")
    return values or text
