"""Marks the strings in a task's input or output that stand for another type, such as a UUID.

An annotation tells a worker how to convert an argument. Where none does, the input must say so.
Its JSON has the same strings either way, so searches and SQL views need not know the difference.
The types are stored in the input's note: see `core.defaults`.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any

from buquet.core import payload


class TypedText(str):
    """The JSON string for a value of another type."""

    type_code: int
    """The type's key in `values.scalars.TYPE_BY_CODE`."""


def mark(text: str, type_code: int) -> str:
    """Return a string that stands for a value of another type. The code 0 means plain text."""
    if not type_code:
        return text
    marked = TypedText(text)
    marked.__dict__ = _shared_attributes(type_code)  # its own would triple its size
    return marked


@cache
def _shared_attributes(type_code: int) -> dict[str, int]:
    return {"type_code": type_code}


def type_codes(value: Any) -> bytes:
    """Return the code of each string's type in a payload, or nothing if no string is marked."""
    if not payload.contains(value, TypedText):
        return b""
    return bytes(text.type_code if type(text) is TypedText else 0 for text in _texts(value))


def with_marks(value: Any, codes: Iterator[int]) -> Any:
    """Return a copy of a payload whose strings are marked as its `type_codes` say."""
    if isinstance(value, dict):
        return value | {key: with_marks(value[key], codes) for key in sorted(value)}
    if isinstance(value, list):
        return [with_marks(each, codes) for each in value]
    return mark(value, next(codes, 0)) if isinstance(value, str) else value


def canonical(value: Any) -> str:
    """Like `payload.canonical`, but a value differs from the text that looks like it."""
    return payload.canonical(value) + type_codes(value).hex()


def _texts(value: Any) -> Iterator[str]:
    if isinstance(value, dict):
        value = [value[key] for key in sorted(value)]
    if isinstance(value, list | tuple):
        for item in value:
            yield from _texts(item)
    elif isinstance(value, str):
        yield value
