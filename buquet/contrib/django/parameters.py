"""Maps the stored `args` and `kwargs` of a `django.tasks` call to named arguments."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from inspect import Parameter, Signature
from itertools import starmap, takewhile
from typing import Any

from buquet.contrib.django.compat import Task, normalize_json
from buquet.errors import HandlerOutdated, InvalidPayload
from buquet.handlers.parameters import Parameters
from buquet.values import round_trip
from buquet.values.function import signature_of

RETURN_VALUE = "The return value"


def signature_of_task(task: Task, *, follow_wrapped: bool = True) -> Signature:
    """Return the parameters that callers of `enqueue` fill: all but the context."""
    signature = signature_of(task.func, follow_wrapped=follow_wrapped)
    parameters = list(signature.parameters.values())
    if task.takes_context and parameters[0].kind is not Parameter.VAR_POSITIONAL:
        del parameters[0]
    return signature.replace(parameters=parameters)


class DjangoParameters(Parameters):
    """The parameters of a `django.tasks` function, which gets JSON whatever its annotations."""

    def __init__(self, task: Task, run: Callable[[Any, Any], Any]) -> None:
        declared = signature_of_task(task).parameters.values()
        signature = Signature([each.replace(annotation=Any) for each in declared])
        self._take(task.func, task.name, signature)
        self._run, self._backend, self._path = run, task.backend, task.module_path
        self._outermost = signature_of_task(task, follow_wrapped=False)
        positional = [each for each in declared if each.kind <= Parameter.POSITIONAL_OR_KEYWORD]
        self._positional = [each.name for each in positional]
        self._rest = [each.name for each in declared if each.kind is Parameter.VAR_POSITIONAL]

    def passed(self, input: Any) -> dict[str, Any]:
        """Return the arguments by name."""
        named = dict(zip(self._positional, input["args"], strict=False))
        rest = tuple(input["args"][len(named) :])
        return {**named, **dict.fromkeys(self._rest if rest else (), rest), **input["kwargs"]}

    def read(self, input: Any) -> Mapping[str, Any]:
        """Return the arguments by name, with `*args` even if there are none."""
        return dict.fromkeys(self._rest, ()) | self.passed(input)

    def spellings(self, input: Any, name: str) -> list[Any]:
        """Return equivalent forms of a call. The first passes required arguments by position."""
        as_made, names = {**input, "task": name}, self._positional[: len(input["args"])]
        declared = as_made | {"backend": self._backend}  # backends may share a store
        if len(names) < len(input["args"]) or input["kwargs"].keys() & names:
            return [declared, as_made]  # names alone don't tell it from other calls

        def spelled(arguments: dict[str, Any], by_position: Collection[str]) -> Any:
            kwargs = dict(arguments)
            args = [kwargs.pop(each) for each in takewhile(arguments.__contains__, by_position)]
            return declared | {"args": args, "kwargs": kwargs}

        shortest, _, longest, *_ = super().spellings(self.passed(input), name)
        required = [each for each in self._positional if each not in self.defaults]
        usual = [(shortest, self._positional), (shortest, ()), (longest, required)]
        return [spelled(shortest, required), as_made, *starmap(spelled, usual)]

    def stored(self, input: Any, path: str, schema: Any) -> Any:  # noqa: ARG002 -- as its base
        """Return the input unchanged."""
        return input

    def call(self, input: Any, context: Any) -> Any:
        """Run the function as Django's own backends do.

        Raises:
            HandlerOutdated: if it does not take the arguments.
        """
        self._require_known(self._outermost, input)
        try:
            return self._run(input, context)
        except TypeError as error:
            # A decorator may use up arguments, so only the call shows whether they are taken.
            if str(error).startswith(f"{self._function.__qualname__}() "):
                self._require_known(self._signature, input)
            raise

    def _require_known(self, signature: Signature, input: Any) -> None:
        try:
            signature.bind_partial(*input["args"], **input["kwargs"])
        except TypeError as error:
            raise HandlerOutdated(
                f"This worker's {self._path} does not take the task's arguments: {error}."
            ) from None

    def losses(self, input: Any, path: str) -> list[str]:  # noqa: ARG002 -- as its base
        """Return no losses, since annotations are ignored."""
        return []

    def output(self, value: Any, losses: list[str]) -> tuple[Any, str]:
        """Convert a result by Django's rules."""
        try:
            return normalize_json(round_trip.untyped(value, "output", losses)), ""
        except (TypeError, ValueError) as error:
            raise InvalidPayload(RETURN_VALUE, f"is not JSON: {error}") from error
