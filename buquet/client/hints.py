"""Names commands in hints the way the user runs them.

In a Django project or a Flask app, plain `buquet` would not use the project's store and hooks.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

PLAIN_PROGRAM = "buquet"
DJANGO_PROGRAM = "manage.py buquet"
FLASK_PROGRAM = "flask buquet"

_program: ContextVar[str] = ContextVar("buquet_program")


def program() -> str:
    """Return what the user types before a command's name, such as `manage.py buquet`."""
    return _program.get(PLAIN_PROGRAM)


def worker_argument(placeholder: str) -> str:
    """Return the text to append to a command that needs a worker. A site has its own worker."""
    return f" {placeholder}" if program() == PLAIN_PROGRAM else ""


@contextmanager
def using_program(name: str) -> Iterator[None]:
    """Make hints name a program. An outer block wins, since it knows the user's command line."""
    with _program.set(_program.get(name)):
        yield
