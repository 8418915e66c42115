"""Encodes arrays in PostgreSQL's binary format, so that one parameter can carry many values."""

import struct
from collections.abc import Iterable

_BYTEA_OID = 17
_TEXT_OID = 25


def text_array(values: Iterable[str]) -> bytes:
    """Return the value for a parameter such as `$1::text[]`."""
    return _array(_TEXT_OID, [value.encode() for value in values])


def bytea_array(values: Iterable[bytes]) -> bytes:
    """Return the value for a parameter such as `$1::bytea[]`."""
    return _array(_BYTEA_OID, list(values))


def _array(type_oid: int, values: list[bytes]) -> bytes:
    # One dimension, no nulls, the elements' type, their number, and the first index.
    parts = [struct.pack("!5i", 1, 0, type_oid, len(values), 1)]
    for value in values:
        parts += (len(value).to_bytes(4), value)
    return b"".join(parts)
