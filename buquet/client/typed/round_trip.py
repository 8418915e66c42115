"""Encodes an argument, and checks that its function would receive what was passed."""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterator
from typing import Any

from buquet.client.typed import hints, scalars
from buquet.client.typed.decode import decode
from buquet.client.typed.encode import attributes, encode
from buquet.client.typed.hints import Form
from buquet.client.typed.misfit import Misfit
from buquet.core import payload
from buquet.errors import InvalidPayload

_SETS = (set, frozenset)
_SEQUENCES = (list, tuple, deque)


def stored(value: Any, hint: Any, path: str) -> Any:
    """Return a value as JSON from which its annotation restores it.

    Raises:
        InvalidPayload: naming the part that can't be stored, or would change.
    """
    document = encode(value, path)
    try:
        # A copy, since a constructor may change what it is given.
        received = decode(payload.copy(document), hint, path)
    except Misfit as error:
        raise InvalidPayload(error.path, error.reason) from error.__cause__
    _compare(value, received, path)
    return document


def _compare(sent: Any, received: Any, path: str, *, is_field: bool = False) -> None:
    """Refuse a change. JSON may stand for a typed value, such as a string for a UUID."""
    if sent is None or isinstance(sent, str | int | float):
        is_converted = received is not None and not isinstance(received, str | int | float)
        if is_field and not is_converted and sent != received:
            raise _changed(sent, received, path)
        return
    if not _is_alike(sent, received) and (is_field or not isinstance(sent, dict | list | tuple)):
        raise _changed(sent, received, path)
    is_field = is_field or _has_fields(sent)
    for part, counterpart, place in _parts(sent, received, path):
        _compare(part, counterpart, place, is_field=is_field)


def _is_alike(sent: Any, received: Any) -> bool:
    """Compare two values, apart from those that they contain."""
    if _has_fields(sent):
        # Pydantic makes a subclass for `Page[int]`, which equals a `Page`.
        return type(sent) is type(received) or bool(sent == received)
    if isinstance(sent, (dict, *_SEQUENCES)):
        is_container = isinstance(received, (dict, *_SEQUENCES, *_SETS))
        return len(sent) == len(received) if is_container else _has_fields(received)
    if isinstance(sent, scalars.TYPES):
        is_related = isinstance(sent, type(received)) or isinstance(received, type(sent))
        is_equal = is_related and (str(sent) == str(received) or sent == received)  # NaN is not ==
        return is_equal and scalars.zone_of(sent) == scalars.zone_of(received)
    return isinstance(received, _SETS) if isinstance(sent, _SETS) else bool(sent == received)


def _parts(sent: Any, received: Any, path: str) -> Iterator[tuple[Any, Any, str]]:
    if _has_fields(received) and (isinstance(sent, dict) or _has_fields(sent)):
        theirs = _fields(received)
        for name, each in (sent if isinstance(sent, dict) else _fields(sent)).items():
            yield each, theirs.get(name, each), f"{path}.{name}"
    elif isinstance(sent, dict) and isinstance(received, dict):
        yield from _entries(sent, received, path)
    elif isinstance(sent, _SEQUENCES) and isinstance(received, _SEQUENCES):
        for index, pair in enumerate(zip(sent, received, strict=False)):
            yield *pair, f"{path}[{index}]"
    elif isinstance(received, _SETS):
        equals = {each: each for each in received}
        for each in (each for each in sent if isinstance(each, Hashable)):
            yield each, equals[each] if each in equals else encode(each, ""), f"{path}.<item>"


def _entries(sent: Any, received: Any, path: str) -> Iterator[tuple[Any, Any, str]]:
    equals = {key: key for key in received}
    for key, at_its_place in zip(sent, received, strict=False):
        other = equals.get(key, at_its_place)
        if type(other) is str and not isinstance(key, str):
            advice = "JSON keys must be strings, unless an annotation gives their type"
            raise InvalidPayload(path, f"has the key {key!r}; {advice}")
        yield key, other, f"{path}.<key>"
        yield sent[key], received[other], f"{path}.{key}"


def _has_fields(value: Any) -> bool:
    return hints.form_of(type(value)) in (Form.RECORD, Form.MODEL)


def _fields(value: Any) -> dict[str, Any]:
    if hints.form_of(type(value)) is Form.RECORD:
        return attributes(value)
    declared = {name: getattr(value, name, None) for name in type(value).model_fields}
    return declared | dict(value.model_extra or {})


def _changed(sent: Any, received: Any, path: str) -> InvalidPayload:
    kind, other = type(sent).__name__, type(received).__name__
    if kind != other:
        return InvalidPayload(
            path,
            f"is of type {kind}, but would arrive as {other}: annotate it as {kind} alone, "
            "or convert it first",
        )
    if scalars.zone_of(sent) != scalars.zone_of(received):
        return InvalidPayload(path, f"would lose its time zone, {sent.tzinfo}: convert it to UTC")
    return InvalidPayload(path, "would arrive with another value: its class does not restore it")
