"""Turns typed values into JSON.

It goes by the value, where cattrs would go by the annotation and drop the fields of a subclass.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import Any

from buquet.client.typed import hints, models, scalars
from buquet.client.typed.hints import Form
from buquet.core import payload
from buquet.errors import InvalidPayload


def encode(value: Any, path: str) -> Any:
    """Return a value as plain JSON. Equal sets give equal lists.

    Raises:
        InvalidPayload: naming the first part that can't be stored.
    """
    document = _Encoder().write(value, path, 0)
    payload.size(document, path)
    return payload.copy(document)


def matches(stored: Any, wanted: Any) -> bool:
    """Return whether JSON equals a value, or is how that value is stored."""
    with suppress(InvalidPayload):
        return bool(stored == wanted or stored == _Encoder().write(wanted, "", 0))
    return False


def attributes(record: Any) -> dict[str, Any]:
    """Return the fields that are set in an instance of a dataclass or an attrs class."""
    names = (each.name for each in hints.fields(type(record)))
    return {name: getattr(record, name) for name in names if hasattr(record, name)}


class _Encoder:
    """Converts what it knows, and leaves the rest for `payload.size` to refuse."""

    def __init__(self) -> None:
        self._done: dict[int, tuple[Any, Any]] = {}
        """Values and their JSON, by identity: shared parts could take exponential time."""

    def write(self, value: Any, path: str, depth: int) -> Any:
        if value is None or isinstance(value, str | int | float) or depth > payload.MAX_DEPTH:
            return value
        if id(value) not in self._done:
            self._done[id(value)] = value, self._convert(value, path, depth + 1)
        return self._done[id(value)][1]

    def _convert(self, value: Any, path: str, depth: int) -> Any:
        if isinstance(value, dict):
            return self._object(value, path, depth)
        if isinstance(value, list | tuple | deque | set | frozenset):
            return self._list(value, path, depth)
        match hints.form_of(type(value)):
            case Form.SCALAR:
                return scalars.write(value)
            case Form.ENUM:
                return self.write(value.value, path, depth)
            case Form.RECORD:
                return self._object(attributes(value), path, depth)
            case Form.MODEL:
                try:
                    return models.write(value)
                except (ValueError, TypeError) as error:
                    raise InvalidPayload(path, f"can't be written as JSON: {error}") from error
        return value

    def _list(self, value: Any, path: str, depth: int) -> list[Any]:
        items = [self.write(each, f"{path}[{index}]", depth) for index, each in enumerate(value)]
        if isinstance(value, set | frozenset):
            payload.size(items, path)
            items.sort(key=payload.order)
        return items

    def _object(self, value: dict[Any, Any], path: str, depth: int) -> dict[str, Any]:
        document = {}
        for key, item in value.items():
            name = self.write(key, path, depth)
            if not isinstance(name, str):
                payload.size(name, f"{path}.<key>")
                name = payload.canonical(name)
            if name in document:
                raise InvalidPayload(path, f"has two keys that would both be stored as {name!r}")
            document[name] = self.write(item, f"{path}.{name}", depth)
        return document
