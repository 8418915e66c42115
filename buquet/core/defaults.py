"""Records which fields of a payload were left to their defaults.

The JSON always contains every field. In memory, each JSON object carries flags for its members. In
the store, the flags are a note: a short string beside the payload, with one compressed byte for
each member.
"""

from __future__ import annotations

import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping, MutableMapping
from hashlib import sha256
from typing import Any

from buquet.core import payload
from buquet.core.model import Task

UNSET = 1
"""Flag: the field is not in a pydantic model's `model_fields_set`."""
OPTIONAL = 2
"""Flag: the value is a default, so a class that lacks the field may ignore it."""
DERIVABLE = 4
"""Flag: the value can be derived from the other fields, so unique keys leave it out."""
HAD_PYDANTIC_TYPES = 8
"""Flag: the value held instances of pydantic's URL or date types, rather than plain strings."""

MAX_NOTE_CHARS = 32 * 1024
"""The length limit of a note, since each write of the batch repeats it."""


class FlaggedDict(dict[str, Any]):
    """A JSON object with flags for some of its members."""

    __slots__ = ("flags",)

    def __init__(self, members: Mapping[str, Any], flags: Mapping[str, int] | None = None) -> None:
        super().__init__(members)
        self.flags = flags or {}

    def __reduce__(self) -> tuple[Any, ...]:
        return FlaggedDict, (dict(self), self.flags)

    def __setitem__(self, key: str, value: Any) -> None:
        """Set a member and clear its flags, since a caller may edit the result of `prepare`."""
        super().__setitem__(key, value)
        self.flags = {**self.flags, key: 0}

    update = MutableMapping.update  # unlike `dict.update`, it calls `__setitem__`


def members(value: Any, flag: int) -> set[str]:
    """Return the keys of a JSON object that have this flag."""
    flags = value.flags if type(value) is FlaggedDict else {}
    return {key for key, each in flags.items() if each & flag}


def without(value: Any, flag: int) -> Any:
    """Return a copy of a payload without the members that have a flag."""
    if isinstance(value, dict):
        gone = members(value, flag)
        return {key: without(each, flag) for key, each in value.items() if key not in gone}
    return [without(each, flag) for each in value] if isinstance(value, list | tuple) else value


def note_of(value: Any) -> str:
    """Encode a payload's flags as a note; empty if the payload has no `FlaggedDict` object."""
    if payload.is_plain(value):
        return ""
    objects = list(_walk_objects(value))
    if FlaggedDict not in map(type, objects):
        return ""
    flags = bytes(
        each.flags.get(key, 0) if type(each) is FlaggedDict else 0
        for each in objects
        for key in sorted(each)
    )
    return f"{_digest(payload.copy(value))}:{b64encode(zlib.compress(flags)).decode()}"


def flagged(value: Any, note: str) -> Any:
    """Return a copy of a payload with the flags from a note. Ignore a note that doesn't match."""
    if not 0 < len(note) <= MAX_NOTE_CHARS or not note.startswith(f"{_digest(value)}:"):
        return payload.copy(value)
    try:
        return _with_flags(value, iter(zlib.decompress(b64decode(note.split(":")[1]))))
    except (ValueError, zlib.error):
        return payload.copy(value)


def input_with_flags(task: Task) -> Any:
    """Return a copy of a task's input with its flags."""
    return flagged(task.input, input_note(task))


def input_note(task: Task) -> str:
    """Return the note with the flags of a task's input; empty if the note is out of date."""
    note = task.input_defaults
    # Version 0.2 keeps the note when it replaces the input, perhaps by equal JSON that means more.
    replaced = note and [each.version for each in task.history if each.event == "replaced"]
    if replaced and not note.endswith(f":{replaced[-1]}"):
        return ""
    return ":".join(note.split(":")[:2])


def _digest(value: Any) -> str:
    return sha256(payload.canonical(value).encode()).hexdigest()[:12]


def _walk_objects(value: Any) -> Iterator[dict[str, Any]]:
    if isinstance(value, dict):
        yield value
        value = [value[key] for key in sorted(value)]
    for each in value if isinstance(value, list | tuple) else ():
        if isinstance(each, dict | list | tuple):
            yield from _walk_objects(each)


def _with_flags(value: Any, flags: Iterator[int]) -> Any:
    if isinstance(value, dict):
        own = dict(zip(sorted(value), flags, strict=False))
        return FlaggedDict(
            value | {key: _with_flags(value[key], flags) for key in sorted(value)}, own
        )
    return [_with_flags(each, flags) for each in value] if isinstance(value, list) else value
