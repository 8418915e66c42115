"""Says who runs a command, and where its output goes.

A command normally has its process to itself. Under Django's `call_command`, it is a guest, perhaps
in one of a web server's threads, and must leave the process's logging, streams and signals alone.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TextIO

from attrs import define


@define(kw_only=True)
class Caller:
    """What differs between commands that run in the same process."""

    is_guest: bool = False
    has_own_logging: bool = False
    """Whether to leave logging alone, as a guest does in any case."""
    stdout: TextIO | None = None
    """Takes the place of `sys.stdout`, which other threads may be using."""
    stderr: TextIO | None = None
    """Takes the place of `sys.stderr`, except for the log."""
    is_quiet: bool = False
    """Whether notes and progress bars are hidden, as by `--quiet`."""
    last_error: str = ""


_PROCESS = Caller()
_current: ContextVar[Caller] = ContextVar("buquet_caller")


def caller() -> Caller:
    """Return the caller of the command that this thread is running."""
    return _current.get(_PROCESS)


@contextmanager
def called_by(new_caller: Caller) -> Iterator[None]:
    """Run the block's command for this caller."""
    with _current.set(new_caller):
        yield
