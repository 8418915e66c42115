"""Remembers which members of a payload were left to their defaults.

The JSON has every field, whoever reads it. In a process, its objects carry flags for their members.
In the store, the flags are a short note beside the payload: one byte a member, compressed.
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
"""A pydantic model does not count the field as set."""
OPTIONAL = 2
"""Nobody chose the value, so a class without the field may ignore it."""
IMPLIED = 4
"""The value follows from the rest, so a unique key leaves it out."""
REFINED = 8
"""An argument or result has instances of pydantic's URL and date types, not their strings."""

MAX_NOTE_CHARS = 32 * 1024
"""The most characters in a note, which is rewritten with each change of its batch."""


class Flagged(dict[str, Any]):
    """A JSON object with flags for some of its members."""

    __slots__ = ("flags",)

    def __init__(self, members: Mapping[str, Any], flags: Mapping[str, int] | None = None) -> None:
        super().__init__(members)
        self.flags = flags or {}

    def __reduce__(self) -> tuple[Any, ...]:
        return Flagged, (dict(self), self.flags)

    def __setitem__(self, key: str, value: Any) -> None:
        """Count the member as passed: a caller may edit what `prepare` has returned."""
        super().__setitem__(key, value)
        self.flags = {**self.flags, key: 0}

    update = MutableMapping.update  # which, unlike that of dict, calls the above


def members(value: Any, flag: int) -> set[str]:
    """Return the members of a JSON value that have a flag."""
    flags = value.flags if type(value) is Flagged else {}
    return {key for key, each in flags.items() if each & flag}


def without(value: Any, flag: int) -> Any:
    """Return a copy of a payload without the members that have a flag."""
    if isinstance(value, dict):
        gone = members(value, flag)
        return {key: without(each, flag) for key, each in value.items() if key not in gone}
    return [without(each, flag) for each in value] if isinstance(value, list | tuple) else value


def note_of(value: Any) -> str:
    """Return the note for a payload; empty if it has no flagged object."""
    if payload.is_plain(value):
        return ""
    objects = list(_walk_objects(value))
    if Flagged not in map(type, objects):
        return ""
    flags = bytes(
        each.flags.get(key, 0) if type(each) is Flagged else 0
        for each in objects
        for key in sorted(each)
    )
    return f"{_digest(payload.copy(value))}:{b64encode(zlib.compress(flags)).decode()}"


def flagged(value: Any, note: str) -> Any:
    """Return a copy of a payload with a note's flags, unless the note is for another payload."""
    if not 0 < len(note) <= MAX_NOTE_CHARS or not note.startswith(f"{_digest(value)}:"):
        return payload.copy(value)
    try:
        return _with_flags(value, iter(zlib.decompress(b64decode(note.split(":")[1]))))
    except (ValueError, zlib.error):
        return payload.copy(value)


def input_of(task: Task) -> Any:
    """Return a copy of a task's input with its flags."""
    return flagged(task.input, input_note(task))


def input_note(task: Task) -> str:
    """Return the note on a task's input, unless the input has been replaced since."""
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
        return Flagged(value | {key: _with_flags(value[key], flags) for key in sorted(value)}, own)
    return [_with_flags(each, flags) for each in value] if isinstance(value, list) else value
