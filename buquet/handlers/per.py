"""Derives a value, such as a customer, from a task's arguments.

`Limit(per=…)`, `fair` and `order_per` use it.
"""

import json
from collections.abc import Callable, Mapping
from datetime import date
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from typing import Any
from uuid import UUID

from buquet.errors import InvalidOptions
from buquet.handlers.parameters import is_required
lazy from buquet.values.function import signature_of

Per = str | Callable[..., object]
"""The name of an argument, or a function that takes arguments by name."""


def require_arguments(per: Per, function: Callable[..., Any], subject: str) -> None:
    """Raise `InvalidOptions` if `per` names an argument that the function lacks.

    The message begins with `subject` and that name.
    """
    if _takes_kwargs(function):
        return
    arguments = signature_of(function).parameters
    if isinstance(per, str):
        names = [per]
    else:
        try:
            parameters = signature_of(per).parameters
        except ValueError:
            raise InvalidOptions(
                f"{subject} {per!r}, whose parameters are unknown. Wrap it in a lambda."
            ) from None
        names = [name for name, parameter in parameters.items() if is_required(parameter)]
    for name in names:
        if name not in arguments:
            raise InvalidOptions(
                f"{subject} {name!r}, which is not an argument of the task. "
                f"Its arguments: {', '.join(arguments) or 'none'}."
            )


def text_of_call(per: Per, given: Any, *, by_name: bool, option: str, noun: str) -> str:
    """Return a call's value of `per` as text. Errors name the `option`, and the `noun` it finds.

    Raises:
        InvalidOptions: if the call has no valid value.
    """
    if is_missing(per, given):
        raise InvalidOptions(f"{option} needs {per!r}, but this task has no {per!r}. Pass it.")
    try:
        return as_text(value_of(per, given, by_name=by_name), option)
    except Exception as error:
        raise InvalidOptions(f"{option} finds no {noun} for this task: {error!r}.") from error


def is_missing(per: Per, given: Any) -> bool:
    """Return whether `per` is a name that a task's arguments lack."""
    return isinstance(per, str) and not (isinstance(given, Mapping) and per in given)


def value_of(per: Per, given: Any, *, by_name: bool) -> object:
    """Return a task's value of `per`, which may be user code.

    `given` is the task's arguments if `by_name` is true, and otherwise its whole input.
    """
    if isinstance(per, str):
        return given[per]
    if not by_name:
        return per(given)
    wanted = given if _takes_kwargs(per) else signature_of(per).parameters
    return per(**{name: value for name, value in given.items() if name in wanted})


def as_text(value: object, option: str) -> str:
    """Return the value of an option as text. A typed value and its JSON give the same.

    Raises:
        TypeError: if the value has no stable text.
    """
    if isinstance(value, Enum):
        return as_text(value.value, option)
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, tuple | list):
        return json.dumps([as_text(part, option) for part in value], ensure_ascii=False)
    if value is None or isinstance(value, str | int | float | UUID | Decimal | PurePath):
        return str(value)
    raise TypeError(f"{option} needs a string, a number or an id, not a {type(value).__name__}")


def _takes_kwargs(function: Callable[..., Any]) -> bool:
    parameters = signature_of(function).parameters.values()
    return any(each.kind is each.VAR_KEYWORD for each in parameters)
