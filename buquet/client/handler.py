"""Handlers: what code declares for a task type, once for producers and workers.

A producer applies the defaults and checks the input. A worker runs the function, decides by its
exceptions whether to retry, and checks the output.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any, cast

from attrs import field, frozen

from buquet.client.hooks import require_plain
from buquet.client.limit import Limit, LimitKey, check_limit, key_for
from buquet.client.naming import declared_aliases
from buquet.client.parameters import Parameters, takes_context
from buquet.client.rate import Rate, parse_rate
from buquet.client.submit import resolve
from buquet.client.submit.options import SubmitOptions
from buquet.client.typed import round_trip, schemas
from buquet.client.typed.encode import encode
from buquet.client.typed.schemas import Validator
from buquet.clock import EPOCH
from buquet.core import keys, payload
from buquet.errors import (
    InvalidOptions,
    InvalidPayload,
    PayloadTooLarge,
    PermanentError,
    RetryableError,
)

TIMEOUT_SECONDS = 300.0
"""How long an attempt may run, unless its handler or its task says otherwise."""

Errors = type[BaseException] | tuple[type[BaseException], ...]


class HandlerOptions(SubmitOptions, total=False):
    """Options for all tasks of a type.

    `timeout_seconds` is not stored with each task: workers apply the value in their own code.
    """

    aliases: Sequence[str]
    """Former names of the task type. Tasks that are stored under these run too."""
    concurrency: int | None
    """How many tasks of the type a process runs at a time."""
    rate: str | None
    """How many of them a process starts per unit of time: `5/s`, `10/m`, `100/h`, `1000/d`."""
    limit: Limit | None
    """A limit that all workers share."""
    isolate: bool
    """Whether attempts run in a child process, which can be killed."""
    retry_on: Errors
    """Retry an attempt only if it raised one of these. Other exceptions fail the task at once."""
    give_up_on: Errors
    """Fail the task at once if an attempt raised one of these."""
    input_schema: type | Validator
    """The schema of an input: a class with fields, or an object with `validate(value)`."""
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
            schemas.require_schema(self.options.get(name), name)
        _ = self.concurrency, self.rate, self.aliases  # which refuse what is not valid
        _ = self.parameters if self.takes_arguments else self._wants_context  # likewise
        check_limit(self.limit, self.function if self.takes_arguments else None)
        if self.options.get("depends_on") is not None:
            raise InvalidOptions(
                f"depends_on belongs to one submit: write {self.name}.using(depends_on=…)."
            )

    @property
    def name(self) -> str:
        """The name of the function, for messages."""
        function = self.function
        return getattr(function, "__qualname__", type(function).__qualname__)

    @cached_property
    def aliases(self) -> tuple[str, ...]:
        """The former names of its task type."""
        return declared_aliases(self.options.get("aliases", ()), self.task_type)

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

    @property
    def limit(self) -> Limit | None:
        """Its limit for the whole fleet."""
        return self.options.get("limit")

    def limit_key(self, limit: Limit, input: Any) -> LimitKey:
        """Return under which key of its limit a stored input falls.

        Raises:
            InvalidOptions: if it has none.
        """
        if limit.per is None:
            return LimitKey(limit)
        by_name = self.takes_arguments or self.arguments_of is not None
        given = self.arguments(input) if by_name else payload.copy(input)
        return key_for(limit, limit.per, given, by_name=by_name)

    @cached_property
    def defaults(self) -> SubmitOptions:
        """The options with which its tasks are submitted by default."""
        left_out = _OWN | {"timeout_seconds"}
        given = {name: value for name, value in self.options.items() if name not in left_out}
        return cast(SubmitOptions, given)

    @cached_property
    def parameters(self) -> Parameters:
        """Those of a function that `takes_arguments`."""
        return Parameters(self.function, self.name)

    def __call__(self, input: Any, context: Any) -> Any:
        """Run the function."""
        if self.takes_arguments:
            return self.parameters.call(input, context)
        return self.function(input, context) if self._wants_context else self.function(input)

    def bind(self, /, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Return the input that stands for a call of the function with these arguments.

        Raises:
            TypeError: if the function does not take these arguments.
            InvalidPayload: if one can't be stored.
        """
        arguments, types = self.parameters.bind(args, kwargs), self.parameters.types
        schema = self.options.get("input_schema")
        if types.are_plain and schema is None:
            return arguments
        return types.stored(arguments, "input", schema)

    def arguments(self, input: Any) -> dict[str, Any]:
        """Return the arguments that a stored input stands for, converted and with their defaults.

        For a handler that takes the whole input, these are its members, if it has any.

        Raises:
            Exception: what an attempt would raise for this input; see `Parameters.read`.
        """
        input = payload.copy(input)
        if self.arguments_of:
            return dict(self.arguments_of(input))
        if self.takes_arguments:
            return {**self.parameters.defaults, **self.parameters.read(input)}
        return input if isinstance(input, dict) else {}

    @property
    def default_arguments(self) -> Mapping[str, Any]:
        """The arguments that mean the same whether an input has them or not."""
        return self.parameters.stored_defaults if self.takes_arguments else {}

    def is_worth_a_retry(self, error: BaseException) -> bool:
        """Return whether to retry an attempt that raised this."""
        if isinstance(error, PermanentError | RetryableError):
            return isinstance(error, RetryableError)
        if isinstance(error, self.options.get("give_up_on", ())):
            return False
        return isinstance(error, self.options.get("retry_on", BaseException))

    def stored_input(self, value: Any, path: str) -> Any:
        """Convert the typed values in an input, if annotations or a schema say what they are.

        Raises:
            InvalidPayload: naming a value that can't be stored.
        """
        schema = self.options.get("input_schema")
        if self.takes_arguments and isinstance(value, dict):
            return self.parameters.types.stored(value, path, schema)
        return round_trip.stored(value, schema, path) if isinstance(schema, type) else value

    def check_input(self, value: Any, path: str = "input") -> None:
        """Check an input by its schema, if there is one.

        Raises:
            InvalidPayload: saying what is wrong, and where.
        """
        schemas.check(value, self.options.get("input_schema"), path)

    def stored_output(self, value: Any) -> Any:
        """Return a copy of what the function has returned, as JSON.

        Its annotation plays no part: the work is done, and a wrong one must not fail the task.

        Raises:
            InvalidPayload: if it can't be stored, or is against its schema.
        """
        try:
            payload.size(value, "output")
        except PayloadTooLarge:
            raise
        except InvalidPayload:
            value = encode(value, "output")
        schemas.check(value, self.options.get("output_schema"), "output")
        return payload.copy(value)

    @cached_property
    def _wants_context(self) -> bool:
        return takes_context(self.function, self.name)


def _require_errors(given: Any, name: str) -> None:
    kinds = given if isinstance(given, tuple) else (given,)
    if not all(isinstance(each, type) and issubclass(each, BaseException) for each in kinds):
        raise InvalidOptions(
            f"{name} must be an exception class, or a tuple of them, not {given!r}."
        )
