"""Reads files and stdin up to a size limit, accepting any byte order mark or line ending."""

from __future__ import annotations

import codecs
import json
import sys
from collections.abc import Iterable, Iterator
from io import IncrementalNewlineDecoder
from pathlib import Path
from typing import Any, BinaryIO

from buquet.core import codec
from buquet.core.payload import MAX_PAYLOAD_BYTES
from buquet.errors import InvalidOptions

MIB = 1024 * 1024

READ_LIMIT_BYTES = 128 * MIB
"""The most bytes of input held in memory: enough for the largest payload as indented, escaped
JSON."""


def stdin(label: str) -> BinaryIO:
    """Return stdin as a binary stream. `label` names its content in an error message."""
    if sys.stdin is None:
        raise InvalidOptions(f"Can't read the {label} from stdin, which is closed. Pipe it in.")
    return sys.stdin.buffer


def chunks(source: BinaryIO) -> Iterator[bytes]:
    """Yield a stream in chunks, with Unix line endings, and UTF-16 or UTF-32 converted to UTF-8."""
    chunk = source.read(4)
    encoding = json.detect_encoding(chunk) if any(chunk) else "utf-8"
    if encoding.startswith("utf-8"):
        # Latin-1 passes bytes through, so that the caller can say which line is not UTF-8.
        given = wanted = "latin-1"
    else:
        given, wanted = encoding, "utf-8"
    decoder = IncrementalNewlineDecoder(codecs.getincrementaldecoder(given)(), translate=True)
    read = getattr(source, "read1", source.read)  # does not wait for a slow pipe to fill a chunk
    chunk = chunk.removeprefix(codecs.BOM_UTF8)
    try:
        while chunk:
            yield decoder.decode(chunk).encode(wanted)
            chunk = read(MIB)
        yield decoder.decode(b"", final=True).encode(wanted)
    except UnicodeError as error:
        raise InvalidOptions("The input is not valid UTF-8. Save it as UTF-8.") from error


def joined(parts: Iterable[bytes], label: str, limit: int = READ_LIMIT_BYTES) -> bytes:
    """Join chunks. Raise `InvalidOptions` as soon as they exceed the limit."""
    found = bytearray()
    for part in parts:
        found += part
        if len(found) > limit:
            raise _too_large_error(label, limit)
    return bytes(found)


def lines(parts: Iterable[bytes]) -> Iterator[tuple[int, bytes]]:
    """Split chunks into numbered lines. Raise `InvalidOptions` as soon as a line is too long."""
    number = 1
    pending = bytearray()
    for part in parts:
        first, *others = part.split(b"\n")
        pending += first
        if len(pending) > READ_LIMIT_BYTES:
            raise _too_large_error(f"Line {number:,}", READ_LIMIT_BYTES)
        for other in others:
            line = bytes(pending)
            pending = bytearray(other)
            yield number, line
            number += 1
    yield number, bytes(pending)


def _too_large_error(label: str, limit: int) -> InvalidOptions:
    return InvalidOptions(f"{label} exceeds the limit of {limit // MIB} MiB. Make it smaller.")


def parse_json(text: str | bytes, label: str, advice: str = "") -> Any:
    """Parse JSON from the user. `advice` is appended to the message for a syntax error.

    Raises:
        InvalidOptions: if it is not JSON, or clearly too large for a payload.
    """
    if isinstance(text, bytes) and len(text) > MAX_PAYLOAD_BYTES:
        # Parsing takes many times the memory, so first estimate the size without padding.
        compact = len(text.translate(None, b" \t\n\\")) - 4 * text.count(b"\\u")
        if compact > MAX_PAYLOAD_BYTES + 1024:
            raise _too_large_error(label, MAX_PAYLOAD_BYTES)
    try:
        document = codec.loads(text if isinstance(text, str) else text.decode("utf-8-sig"))
        codec.check_depth(document)  # Python 3.14 parses more levels than it can encode or quote
    except ValueError as error:
        is_encoding = isinstance(error, UnicodeDecodeError)
        reason = "it is not valid UTF-8. Save it as UTF-8" if is_encoding else str(error)
        raise InvalidOptions(f"{label} is not JSON: {reason.rstrip('.')}.{advice}") from error
    return document


def read_input(given: str) -> Any:
    """Read a task's input: JSON, `-` for JSON on stdin, or `@file` for JSON in a file."""
    text: str | bytes = given
    label = "The input"
    if given == "-":
        label = "The input on stdin"
        text = joined(chunks(stdin("input")), label)
    elif given.startswith("@"):
        label = f"The content of {given[1:]!r}"
        text = _read_file(given[1:], label)
    return parse_json(text, label, """ Write e.g. -i '{"user_id": 123}', or -i '"some text"'.""")


def _read_file(path: str, label: str) -> bytes:
    if not path:
        raise InvalidOptions("@ needs a file name. Write e.g. -i @input.json.")
    try:
        with Path(path).open("rb") as file:
            return joined(chunks(file), label)
    except InvalidOptions:
        raise
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or str(error)
        raise InvalidOptions(f"The input can't be read from {path!r}: {reason}.") from error
