"""Converts Celery's values and names to those that buquet can store."""

from __future__ import annotations

import hashlib
import re
from typing import Any

import msgspec
from kombu.exceptions import EncodeError
from kombu.utils import json as celery_json

from buquet.core import payload
from buquet.errors import InvalidPayload, PayloadTooLarge

_TEXT_KEY = "__json__"
"""Holds Celery's JSON as text, if it has NaN, a lone surrogate or very deep nesting."""

_MAX_DEPTH = payload.MAX_DEPTH - 5
"""Leaves room for a note's own levels around a value."""

_SMALL_TEXT_CHARS = 1_000_000


def encode(value: dict[str, Any]) -> dict[str, Any]:
    """Return a dict as plain JSON, with Celery's markers for types such as `datetime`.

    Raises:
        EncodeError: if JSON can't hold one of its values, or if it is too large.
    """
    try:
        text = celery_json.dumps(value)
        return _as_payload(text)
    except (TypeError, ValueError, RecursionError) as error:
        raise EncodeError(error) from error


def _as_payload(text: str) -> dict[str, Any]:
    try:
        plain: dict[str, Any] = msgspec.json.decode(text)
        is_small = len(text) < _SMALL_TEXT_CHARS and text.count("[") + text.count("{") < _MAX_DEPTH
        if is_small or payload.size_and_depth(plain, "value")[1] <= _MAX_DEPTH:
            return plain
    except PayloadTooLarge:
        raise
    except (msgspec.DecodeError, InvalidPayload):
        pass
    payload.size(text, "value")
    return {_TEXT_KEY: text}


def decode(stored: dict[str, Any]) -> dict[str, Any]:
    """Undo `encode`."""
    value: dict[str, Any] = celery_json.loads(stored.get(_TEXT_KEY) or payload.dumps(stored))
    return value


def valid_name(name: str) -> str:
    """Return the name of a task or schedule, changed only if buquet doesn't allow it."""
    allowed = re.sub(r"[^\w.:-]+", "-", name, flags=re.ASCII)[:100]
    if allowed == name:
        return name
    # The digest keeps names apart that differ only in the removed characters.
    return f"{allowed}-{hashlib.sha256(ascii(name).encode()).hexdigest()[:6]}"


def serializer_of(call: dict[str, Any] | None) -> str:
    """Return the name of the serializer with which a stored call was sent."""
    return str((call or {}).get("serializer", "json"))
