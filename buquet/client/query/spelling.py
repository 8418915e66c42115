"""Suggests other spellings for filters that have matched no task. It reads no tasks for that."""

import json
import re
from collections.abc import Callable, Collection, Iterable
from fnmatch import fnmatchcase
from typing import NamedTuple

from buquet.core import codec

_JSON_BY_PYTHON_TOKEN = {"True": "true", "False": "false", "None": "null", "'": '"'}
_PYTHON_TOKEN = re.compile(r"\b(?:True|False|None)\b|'")


class Spelling(NamedTuple):
    """Another text to try for a filter."""

    reason: str
    """The words that introduce the advice."""
    filter_name: str
    """`type` or `arg`, as both the command line and the dashboard call them."""
    text: str


def spellings_to_try(
    task_type: str | None, arguments: Iterable[str], known_types: Callable[[], Collection[str]]
) -> list[Spelling]:
    """Return other spellings of a type, and of arguments that were typed as `NAME=VALUE`."""
    found = []
    if task_type and not task_type.startswith("*"):
        found.append(_respell_type(task_type, known_types()))
    found += map(_respell_argument, arguments)
    return [spelling for spelling in found if spelling]


def _respell_type(typed: str, known_types: Collection[str]) -> Spelling | None:
    if any(fnmatchcase(name, typed) for name in known_types):
        return None
    pattern = f"*.{typed}"
    full_names = [name for name in known_types if fnmatchcase(name, pattern)]
    if len(full_names) == 1:
        return Spelling("For the full name", "type", full_names[0])
    looks_like_full_name = "." in typed and "*" not in typed
    # The name may be right, even though no live worker knows it.
    if looks_like_full_name and not full_names:
        return None
    return Spelling("If the type is not a full name", "type", pattern)


def _respell_argument(argument: str) -> Spelling | None:
    name, _, typed = argument.partition("=")
    if not _is_json(typed):
        as_json = _PYTHON_TOKEN.sub(lambda token: _JSON_BY_PYTHON_TOKEN[token[0]], typed)
        return Spelling("In JSON", "arg", f"{name}={as_json}") if _is_json(as_json) else None
    value = codec.loads(typed)
    if isinstance(value, str):
        return Spelling("If it is no string", "arg", f"{name}={value}") if _is_json(value) else None
    reason = "For a string or a Decimal" if type(value) in (int, float) else "For a string"
    return Spelling(reason, "arg", f"{name}={json.dumps(typed)}")


def _is_json(text: str) -> bool:
    try:
        codec.loads(text)
    except ValueError:
        return False
    return True
