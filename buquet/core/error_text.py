"""Splits a task's `last_error`, such as `KeyError: 'user' (mail.py:91)`, into its parts."""

import re
from typing import NamedTuple

_PLACE = r"(?:[^()]|\([^()]{0,200}\)){1,200}"  # a file's name may contain parentheses
_ERROR = re.compile(rf"(worker lost|\w{{1,200}})(?:: (.*?))?(?: \(({_PLACE})\))?", re.DOTALL)


class ErrorParts(NamedTuple):
    """The parts of a stored error. A missing part is empty."""

    label: str
    """The exception's class, or a cause such as `timeout` or `worker lost`."""
    message: str
    place: str


def split(text: str) -> ErrorParts | None:
    """Return the parts of a stored error; None if it is a plain sentence."""
    match = _ERROR.fullmatch(text)
    return ErrorParts(*match.groups("")) if match else None


def type_and_message(text: str | None) -> tuple[str | None, str | None]:
    """Return an exception's class name and message. Any other error is only a message."""
    parts = split(text or "")
    if parts and parts.place:
        return parts.label, parts.message
    if parts and parts.label == "timeout":
        return TimeoutError.__name__, parts.message
    return None, text
