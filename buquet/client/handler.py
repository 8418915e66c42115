"""Handlers: what code declares for a task type, once for producers and workers.

A producer applies the defaults and checks the input. A worker runs the function, decides by its
exceptions whether to retry, and checks the output.
"""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from functools import cached_property
from typing import Any, Protocol, cast, is_typeddict

from attrs import field, frozen, has

from buquet.client.hooks import require_plain
from buquet.client.parameters import accepts_task_context, json_defaults
from buquet.client.rate import Rate, parse_rate
from buquet.client.submit import resolve
from buquet.client.submit.options import SubmitOptions
from buquet.clock import EPOCH
from buquet.core import codec, keys
from buquet.errors import (
    ConfigurationError,
    InvalidOptions,
    InvalidPayload,
    PermanentError,
    RetryableError,
)

TIMEOUT_SECONDS = 300.0
"""How long an attempt may run, unless its handler or its task says otherwise."""

CONTEXT = "context"
"""The parameter that receives the `TaskContext`. It is not part of the input."""

Errors = type[BaseException] | tuple[type[BaseException], ...]

_JSON = (dict, list, str, int, float, bool)
_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_NAMELESS = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.VAR_POSITIONAL)


class Validator(Protocol):
    """Any object that checks values, such as a validator of JSON schemas."""

    def validate(self, value: Any, /) -> Any:
        """Raise an exception if the value is not valid, or return False."""


class HandlerOptions(SubmitOptions, total=False):
    """Options for all tasks of a type.

    `timeout_seconds` is not stored with each task: workers apply the value in their own code.
    """

    concurrency: int | None
    """How many tasks of the type a process runs at a time."""
    rate: str | None
    """How many of them a process starts per unit of time: `5/s`, `10/m`, `100/h`, `1000/d`."""
    isolate: bool
    """Whether attempts run in a child process, which can be killed."""
    retry_on: Errors
    """Retry an attempt only if it raised one of these. Other exceptions fail the task at once."""
    give_up_on: Errors
    """Fail the task at once if an attempt raised one of these."""
    input_schema: type | Validator
    """The schema of an input: an attrs class, a dataclass, or an object with `validate(value)`."""
    output_schema: type | Validator
    """The schema of an output."""


_OWN = HandlerOptions.__annotations__.keys() - SubmitOptions.__annotations__.keys()


@frozen(eq=False)
class Handler:
    """The function that runs the tasks of a type, and its options.

    Raises:
        TypeError: if there is no such option.
        InvalidOptions: if it is no task type, or an option is out of range.
        ConfigurationError: if the function can't be a handler.
    """

    task_type: str = field(converter=keys.check_task_type)
    function: Callable[..., Any]
    options: Mapping[str, Any] = field(factory=dict, repr=False)
    """See `HandlerOptions`."""
    takes_arguments: bool = False
    """Whether the input is an object with the function's arguments by name."""
    functions: Callable[[str], Handler | None] | None = field(default=None, repr=False)
    """For a Django queue: finds the handler of one of its functions, by `Task.name`."""
    arguments_of: Callable[[Any], Mapping[str, Any]] | None = field(default=None, repr=False)
    """For a Django function: returns the arguments that an input stands for, by name."""

    def __attrs_post_init__(self) -> None:
        """Refuse what would otherwise fail only in a worker."""
        require_plain(self.function)
        resolve.known(self.options, HandlerOptions)
        resolve.terms({**self.defaults, "timeout_seconds": self.timeout_seconds}, EPOCH)
        for name in ("retry_on", "give_up_on"):
            _require_errors(self.options.get(name, ()), name)
        for name in ("input_schema", "output_schema"):
            _require_schema(self.options.get(name), name)
        _ = self.concurrency, self.rate  # which refuse what is no limit
        _ = self._wants_context  # which refuses parameters that can't be served

    @property
    def name(self) -> str:
        """The name of the function, for messages."""
        function = self.function
        return getattr(function, "__qualname__", type(function).__qualname__)

    @property
    def timeout_seconds(self) -> float:
        """How long an attempt may run, unless its task says otherwise."""
        given = self.options.get("timeout_seconds")
        return TIMEOUT_SECONDS if given is None else given

    @property
    def concurrency(self) -> int | None:
        """How many of its tasks a process runs at a time; None for any number."""
        given = self.options.get("concurrency")
        if given is not None and (not isinstance(given, int) or given < 1):
            raise InvalidOptions(f"concurrency must be at least 1, not {given!r}.")
        return given

    @property
    def rate(self) -> Rate | None:
        """How many of its tasks a process starts per unit of time; None for any number."""
        given = self.options.get("rate")
        return None if given is None else parse_rate(given)

    @cached_property
    def defaults(self) -> SubmitOptions:
        """The options with which its tasks are submitted by default."""
        left_out = _OWN | {"timeout_seconds"}
        given = {name: value for name, value in self.options.items() if name not in left_out}
        return cast(SubmitOptions, given)

    def __call__(self, input: Any, context: Any) -> Any:
        """Run the function."""
        if self.takes_arguments:
            input = {} if input is None else input  # as `buquet submit` has it without an input
            self.require_arguments(input)
            is_wanted = self._wants_context or (self._requires_own_context and CONTEXT not in input)
            more = {CONTEXT: context} if is_wanted else {}
            try:
                return self.function(**input, **more)
            except TypeError as error:
                if error.__traceback__ and error.__traceback__.tb_next:  # the function's own
                    raise
                raise InvalidPayload(
                    "input", f"does not match the function's parameters: {error}"
                ) from None
        return self.function(input, context) if self._wants_context else self.function(input)

    def bind(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Return the input that stands for a call of the function with these arguments.

        Raises:
            TypeError: if the function does not take these arguments.
        """
        try:
            bound = self._bind(args, kwargs)
        except TypeError as error:
            options = SubmitOptions.__annotations__.keys() & kwargs.keys()
            strays = sorted(options - self._signature.parameters.keys())
            hint = f" If it is an option, write using({strays[0]}=…).submit(…)." if strays else ""
            raise TypeError(f"{self.name}(): {error}.{hint}") from None
        more: dict[str, Any] = bound.arguments.pop(self._variadic, {})
        return bound.arguments | more

    def _bind(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> inspect.BoundArguments:
        try:
            return self._signature.bind(*args, **kwargs)
        except TypeError:
            if not self._requires_own_context or CONTEXT in kwargs:
                raise
        bound = _without_context(self._signature).bind(*args, **kwargs)
        warnings.warn(
            f"{self.name}() was submitted without 'context', so that parameter gets the "
            "TaskContext. Pass a value, or annotate it as TaskContext.",
            DeprecationWarning,
            stacklevel=5,
        )
        return bound

    @cached_property
    def default_arguments(self) -> Mapping[str, Any]:
        """The arguments that mean the same whether an input has them or not."""
        return json_defaults(self._signature) if self.takes_arguments else {}

    def require_arguments(self, given: Any) -> None:
        """Refuse an input that is not an object with the function's arguments by name.

        Raises:
            InvalidPayload: if it is no object.
        """
        if not isinstance(given, Mapping):
            example = ", ".join(f'"{name}": …' for name in self._signature.parameters)
            kind = type(given).__name__
            raise InvalidPayload(
                "input",
                f"is of type {kind}, but {self.name} takes its arguments by name: {{{example}}}",
            )

    def is_worth_a_retry(self, error: BaseException) -> bool:
        """Return whether to retry an attempt that raised this."""
        if isinstance(error, PermanentError | RetryableError):
            return isinstance(error, RetryableError)
        if isinstance(error, self.options.get("give_up_on", ())):
            return False
        return isinstance(error, self.options.get("retry_on", BaseException))

    def check_input(self, value: Any, path: str = "input") -> None:
        """Check an input by its schema, if there is one.

        Raises:
            InvalidPayload: saying what is wrong, and where.
        """
        _check(value, self.options.get("input_schema"), path)

    def check_output(self, value: Any) -> None:
        """Check an output by its schema, if there is one.

        Raises:
            InvalidPayload: saying what is wrong, and where.
        """
        _check(value, self.options.get("output_schema"), "output")

    @cached_property
    def _signature(self) -> inspect.Signature:
        """The function's parameters except the context."""
        signature = inspect.signature(self.function)
        return _without_context(signature) if self._wants_context else signature

    @cached_property
    def _requires_own_context(self) -> bool:
        """Whether `context` is a required argument. Version 0.1 never stored one."""
        own = self._signature.parameters.get(CONTEXT)
        return own is not None and _is_required(own)

    @cached_property
    def _variadic(self) -> str:
        kinds = {each.kind: each.name for each in self._signature.parameters.values()}
        return kinds.get(inspect.Parameter.VAR_KEYWORD, "")

    @cached_property
    def _wants_context(self) -> bool:
        if self.takes_arguments:
            return self._wants_named_context()
        try:
            parameters = list(inspect.signature(self.function).parameters.values())
        except (TypeError, ValueError):
            return False  # a builtin without a signature: it gets the input, as most want
        required = [each for each in parameters if _is_required(each)]
        positional = [each for each in parameters if each.kind in _POSITIONAL]
        takes_any = any(each.kind is inspect.Parameter.VAR_POSITIONAL for each in parameters)
        keyword_only = [each for each in required if each.kind not in _POSITIONAL]
        if keyword_only or len(required) > 2 or not (positional or takes_any):
            raise ConfigurationError(
                f"{self.name} can't be a handler, which takes (input) or (input, context). "
                "To submit a function with its own parameters, declare it with Registry.task."
            )
        return len(required) == 2 or any(each.name == CONTEXT for each in positional[1:2])

    def _wants_named_context(self) -> bool:
        parameters = inspect.signature(self.function).parameters
        nameless = [each.name for each in parameters.values() if each.kind in _NAMELESS]
        if nameless:
            raise ConfigurationError(
                f"{self.name} can't be a task: its arguments are stored by name, and "
                f"{nameless[0]!r} can't be passed by name."
            )
        if next(iter(parameters), "") == "self":
            raise ConfigurationError(
                f"{self.name} can't be a task: it takes 'self', which can't be stored. "
                "Make it a plain function. A parameter called 'context' gets the TaskContext."
            )
        return CONTEXT in parameters and accepts_task_context(parameters[CONTEXT], self.function)


def _without_context(signature: inspect.Signature) -> inspect.Signature:
    others = [each for each in signature.parameters.values() if each.name != CONTEXT]
    return signature.replace(parameters=others)


def _is_required(parameter: inspect.Parameter) -> bool:
    variadic = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    return parameter.default is parameter.empty and parameter.kind not in variadic


def _require_errors(given: Any, name: str) -> None:
    kinds = given if isinstance(given, tuple) else (given,)
    if not all(isinstance(each, type) and issubclass(each, BaseException) for each in kinds):
        raise InvalidOptions(
            f"{name} must be an exception class, or a tuple of them, not {given!r}."
        )


def _require_schema(given: Any, name: str) -> None:
    if isinstance(given, type):
        is_schema = has(given) or is_dataclass(given) or is_typeddict(given) or given in _JSON
    else:
        is_schema = given is None or callable(getattr(given, "validate", None))
    if not is_schema:
        raise InvalidOptions(
            f"{name} can't be {given!r}. Pass an attrs class, a dataclass, or an object with a "
            "method validate(value)."
        )


def _check(value: Any, schema: type | Validator | None, path: str) -> None:
    if schema is None:
        return
    if isinstance(schema, type):
        codec.check_shape(value, schema, path)
        return
    try:
        is_valid = schema.validate(value)
    except Exception as error:
        raise InvalidPayload(path, f"is not valid: {str(error).rstrip('.')}") from error
    if is_valid is False:
        raise InvalidPayload(path, "does not match its schema")
