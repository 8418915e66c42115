"""How a Celery app's calls are stored, and how they read without the app or Celery.

A call's input has `args`, `kwargs` and Celery's `request`. Anyone can submit any input under a
call's type and headers, so nothing here relies on that form.
"""

import ast
import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from attrs import field, frozen

from buquet.core.calls import ID_HEADER, shown_input
from buquet.core.model import Task

CHORD_JOIN = "celery.chord_unlock"
"""The type of the task that waits for a chord's parts, and then sends its body."""

SENDER_HEADER = "celery_sender"
CHORD_HEADER = "celery_chord"
"""The id of the chord whose join needs the call's result."""
GROUP_HEADER = "celery_group"
"""The id of the call's group, unless that belongs to a chord. It outlasts a forgotten input."""
PRUNING_HEADER = "celery_pruning"
"""Marks a call that `result_expires` applies to. The calls of 0.13 were kept until a prune."""
_OWN_HEADERS = (ID_HEADER, SENDER_HEADER, CHORD_HEADER, GROUP_HEADER, PRUNING_HEADER)

TEXT_KEY = "__json__"
"""Holds Celery's JSON as text, if it has NaN, a lone surrogate or very deep nesting."""
NAMES_KEY = "names"
"""Holds the names of the positional arguments, if the sender knew the function."""
OUTLINE_KEY = "outline"
"""In a call that isn't JSON, holds a JSON form of it whose arguments are only text."""

NO_TIME_LIMIT_SECONDS = 365 * 86400
"""The timeout of a call without a time limit."""

_MAX_PARSED_CHARACTERS = 2000
_NO_LITERAL = (SyntaxError, ValueError, TypeError, RecursionError, MemoryError)
_SCALAR_MARKERS = ("datetime", "date", "time", "decimal")


def id_of(task: Task) -> str | None:
    """Return a task's id in Celery, or None if Celery hasn't sent it."""
    return task.headers.get(ID_HEADER)


def is_join(task: Task) -> bool:
    """Return whether a task is the join of a chord."""
    return task.name == CHORD_JOIN and ID_HEADER in task.headers


def app_headers(task: Task) -> dict[str, str]:
    """Return a call's headers without those that only buquet's Celery backend needs."""
    return {name: value for name, value in task.headers.items() if name not in _OWN_HEADERS}


def as_call(input: Any) -> dict[str, Any]:
    """Return the call that an input stands for, even if `buquet submit` or a schedule stored it.

    The fields of any other object become keyword arguments, and the items of a list become
    positional arguments.
    """
    if input is None:
        return {}
    if not isinstance(input, dict):
        return {"args": input if isinstance(input, list) else [input]}
    return input if _is_call(input) else {"kwargs": input}


def _is_call(input: dict[str, Any]) -> bool:
    if "queue" in input and (TEXT_KEY in input or {"body", "args", "serializer"} <= input.keys()):
        return True
    args = input.get("args", [])
    kwargs = input.get("kwargs", {})
    if not (isinstance(args, list) and isinstance(kwargs, dict)):
        return False
    if {"args", "kwargs", "request", "queue"} <= input.keys():
        return True
    return not input.keys().isdisjoint({"args", "kwargs"}) and input.keys() <= {
        "args",
        "kwargs",
        "request",
        "queue",
    }


def as_dict(value: Any) -> dict[str, Any]:
    """Return a JSON object, or an empty one for any other value."""
    return value if isinstance(value, dict) else {}


def as_list(value: Any) -> Sequence[Any]:
    """Return a JSON array, or an empty one for any other value."""
    return value if isinstance(value, list | tuple) else ()


def unpacked(stored: Any) -> dict[str, Any]:
    """Return a stored call or state as a dict. Celery's markers for types stay in it."""
    document = as_dict(stored)
    if isinstance(text := document.get(TEXT_KEY), str):
        with suppress(ValueError, RecursionError):
            return document | as_dict(json.loads(text))
    return document


def call_of(task: Task) -> dict[str, Any]:
    """Return a task's call. It includes hidden arguments, so show only `arguments_of`."""
    call = unpacked(as_call(task.input))
    return unpacked(call[OUTLINE_KEY]) if OUTLINE_KEY in call else call


class Verbatim(str):
    """Text that stands for a value, and is shown without quotes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def readable(value: Any) -> Any:
    """Replace Celery's markers for types such as `datetime` with their text."""
    match value:
        case {"__type__": "uuid", "__value__": {"hex": str(digits)}}:
            parts = digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]
            return Verbatim("-".join(parts))
        case {"__type__": str(kind), "__value__": str(text)}:
            return Verbatim(text) if kind in _SCALAR_MARKERS else Verbatim(f"{kind}({text!r})")
        case dict():
            return {name: readable(each) for name, each in value.items()}
        case list() | tuple():
            return list(map(readable, value))
    return value


def value_text(value: Any) -> str:
    """Format a stored value as Python would."""
    try:
        return repr(readable(value))
    except RecursionError:
        return "…"


@frozen
class Arguments:
    """The arguments of a call, as far as people may see them."""

    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = field(factory=dict)
    names: Sequence[Any] | None = None
    """The names of `args`, if the sender knew them."""
    remark: str = ""
    """A `kwargsrepr` that isn't a dict."""

    @classmethod
    def of(cls, args: Any, kwargs: Any, names: Any = None) -> Arguments:
        """Read stored arguments. Each of `args` and `kwargs` may be a text that hides them."""
        remark = ""
        if isinstance(args, str):
            parsed = _parse(args)
            if isinstance(parsed, ast.Tuple | ast.List):
                args = list(map(_literal, parsed.elts))
            else:
                args = [Verbatim(args)]
                names = ()
        if isinstance(kwargs, str):
            pairs = _parse_keywords(kwargs)
            remark = kwargs if pairs is None else ""
            kwargs = pairs
        return cls(
            as_list(args), as_dict(kwargs), None if names is None else as_list(names), remark
        )

    @property
    def by_name(self) -> dict[str, Any]:
        """The arguments whose names are known."""
        given = dict(zip(map(str, self.names or ()), self.args, strict=False)) | dict(self.kwargs)
        try:
            return {name: readable(value) for name, value in given.items()}
        except RecursionError:
            return {}

    def __str__(self) -> str:
        keywords = [f"{name}={value_text(value)}" for name, value in self.kwargs.items()]
        return ", ".join(filter(None, [*map(value_text, self.args), *keywords, self.remark]))


def _parse(text: str) -> ast.expr | None:
    with suppress(*_NO_LITERAL):
        if len(text) <= _MAX_PARSED_CHARACTERS:
            return ast.parse(text, mode="eval").body
    return None


def _parse_keywords(text: str) -> dict[str, Any] | None:
    parsed = _parse(text)
    if not isinstance(parsed, ast.Dict) or None in parsed.keys:
        return None
    names = [str(_literal(key)) for key in parsed.keys if key]
    return dict(zip(names, map(_literal, parsed.values), strict=True))


def _literal(node: ast.expr) -> Any:
    with suppress(*_NO_LITERAL):
        value = ast.literal_eval(node)
        json.dumps(value)  # such as bytes, or the `...` of a shortened text
        return value
    with suppress(*_NO_LITERAL):
        return Verbatim(ast.unparse(node))
    return Verbatim("…")


def arguments_of(task: Task) -> Arguments:
    """Return the arguments of a task's call, or what its `argsrepr` shows in their place."""
    stored = as_call(task.input)
    shown = shown_input(stored)
    call = call_of(task) if shown is stored else unpacked(shown)
    return Arguments.of(call.get("args"), call.get("kwargs"), stored.get(NAMES_KEY))
