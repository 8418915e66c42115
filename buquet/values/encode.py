"""Converts typed values to JSON.

The value's own type decides, since following the annotation would drop a subclass's fields.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import Any

from buquet.core import payload
from buquet.core.defaults import Flagged
from buquet.errors import InvalidPayload, PayloadTooLarge
from buquet.values import hints, models, scalars
from buquet.values.flags import flags_of
from buquet.values.hints import Form

_LONG = 1000
"""The size in bytes from which a part is converted only once. Shared parts could take forever."""


def encode(value: Any, path: str) -> Any:
    """Return a value as JSON. Equal sets give equal lists.

    Raises:
        InvalidPayload: naming the first part that can't be stored.
    """
    return Encoder(path).write(value, path)


def matches(stored: Any, wanted: Any) -> bool:
    """Return whether JSON equals a value, or is how that value is stored."""
    with suppress(InvalidPayload):
        return bool(stored == wanted or stored == encode(wanted, ""))
    return False


class Encoder:
    """Converts one value, flags its defaults, and stops as soon as it is too large."""

    def __init__(self, path: str, hint: Any = Any) -> None:
        self._path, self._hint = path, hint
        self._size = 0
        """A lower bound of the bytes written so far."""
        self._long: dict[int, tuple[Any, Any, int]] = {}
        """Converted large parts by their `id`, each with its JSON and size."""
        self._flags: dict[Any, dict[str, int]] = {}
        """Interned flags, so that equal flags share their memory."""

    def write(self, value: Any, path: str, depth: int = 0) -> Any:
        """Return a part of the value as JSON."""
        if value is None or isinstance(value, (str, int, float)):
            self._count(payload.scalar_size(value, path))
            return payload.copy(value)
        if depth > payload.MAX_DEPTH:
            raise payload.too_deep(path)
        if id(value) in self._long:
            _, document, size = self._long[id(value)]
            self._count(size)
            return document
        start = self._size
        document = self._convert(value, path, depth)
        if self._size - start > _LONG:
            self._long[id(value)] = value, document, self._size - start
        return document

    def _count(self, size: int) -> None:
        self._size += size
        if self._size > payload.PAYLOAD_LIMIT:
            raise PayloadTooLarge(self._path, self._size, payload.PAYLOAD_LIMIT)

    def _convert(self, value: Any, path: str, depth: int) -> Any:
        if isinstance(value, dict):
            document = self._object(value, path, depth + 1)
            return Flagged(document, value.flags) if type(value) is Flagged else document
        if isinstance(value, (list, tuple, deque, set, frozenset)):
            return self._list(value, path, depth + 1)
        form = hints.form_of(type(value))
        if form is Form.RECORD:
            document = self._object(hints.attributes(value), path, depth + 1)
            flags = flags_of(value, self._hint)
            flags = self._flags.setdefault(tuple(flags.items()), flags)
            return Flagged(document, flags) if flags else document
        if form is Form.MODEL:
            written = models.write(value, path)
            self._count(payload.size(written, path))
            return models.with_flags(value, written, self._hint)
        if form is Form.ENUM:
            return self.write(value.value, path, depth)
        if form in (Form.SCALAR, Form.REFINED) or scalars.is_lazy_text(value):
            return self.write(scalars.write(value), path, depth)
        raise payload.unsupported(value, path)

    def _list(self, value: Any, path: str, depth: int) -> list[Any]:
        self._count(1 + len(value))
        items = [self.write(each, f"{path}[{index}]", depth) for index, each in enumerate(value)]
        if isinstance(value, set | frozenset):
            items.sort(key=payload.order)
        return items

    def _object(self, value: dict[Any, Any], path: str, depth: int) -> dict[str, Any]:
        self._count(1 + 2 * len(value))
        document = {}
        for key, item in value.items():
            name = self.write(key, path if isinstance(key, str) else f"{path}.<key>", depth)
            if not isinstance(name, str):
                name = payload.canonical(name)
            if name in document:
                raise InvalidPayload(path, f"has two keys that would both be stored as {name!r}")
            document[name] = self.write(item, f"{path}.{name}", depth)
        return document
