"""Writes to stdout, which may be full, closed, or reserved for JSON."""

import io
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, TextIO

from buquet.core import codec
from buquet.process.caller import caller


def stream() -> TextIO | None:
    """Return the stream for the present command's output."""
    return caller().stdout or sys.stdout


def print_fields(*fields: Any) -> None:
    """Write a line of fields to stdout, with tabs between them.

    Raises:
        OutputLost: if stdout can't be written. A reader that has gone raises BrokenPipeError.
    """
    with converting_write_errors():
        output = stream()
        if getattr(output, "closed", False):
            raise OutputLost("a handler has closed it")
        if output is not None:  # in one write, since Django's wrapper ends a line after each
            output.write("\t".join(map(str, fields)) + "\n")


def say_json(value: Any, *, on_one_line: bool = False) -> None:
    """Write a JSON document to stdout."""
    print_fields(codec.to_json(value, on_one_line=on_one_line))


@contextmanager
def reserved_for_json(is_json: bool) -> Iterator[None]:
    """If `is_json`, redirect stdout to stderr within the block, to keep it free for JSON."""
    if not is_json or caller().is_guest or None in (sys.stdout, sys.stderr):
        yield
        return
    flush()
    stdout = os.dup(1)
    os.dup2(2, 1)
    try:
        yield
    finally:
        flush()
        os.dup2(stdout, 1)
        os.close(stdout)


def flush() -> None:
    """Flush stdout, unless a handler has closed it: that flushes, too."""
    with converting_write_errors():
        output = stream()
        if output is not None and not getattr(output, "closed", False):
            output.flush()


@contextmanager
def converting_write_errors() -> Iterator[None]:
    """Turn an error while writing to stdout into `OutputLost`."""
    try:
        yield
    except BrokenPipeError:
        raise
    except OSError as error:
        raise OutputLost(error.strerror or str(error)) from error


def discard_output() -> None:
    """Discard stdout's buffer, so that Python does not complain at exit."""
    if caller().is_guest:
        return
    with suppress(OSError, ValueError, AttributeError):
        void = os.open(os.devnull, os.O_WRONLY)
        os.dup2(void, sys.stdout.fileno())
        os.close(void)


class OutputLost(Exception):
    """Raised when stdout can't be written, as on a full disk. Its message is the reason."""


def escape_unencodable() -> None:
    """Write characters that the terminal's encoding lacks as escapes."""
    for output in (sys.stdout, sys.stderr):
        if isinstance(output, io.TextIOWrapper) and not caller().is_guest:
            output.reconfigure(errors="backslashreplace")
