"""The state of this interpreter: its flags, its folder, and the module that it is importing."""

from __future__ import annotations

import sys
from contextvars import ContextVar
from pathlib import Path

importing: ContextVar[str | None] = ContextVar("importing", default=None)
"""The module that `buquet worker` is importing. A run started by the import would never return."""

_FLAGS = {
    "-b": "bytes_warning",
    "-B": "dont_write_bytecode",
    "-E": "ignore_environment",
    "-I": "isolated",
    "-O": "optimize",
    "-s": "no_user_site",
    "-S": "no_site",
}


def python_command() -> list[str]:
    """Return the command for another interpreter with the flags of this one."""
    options = sys._xoptions.items()  # noqa: SLF001 -- documented, despite its name
    return [
        sys.executable,
        "-P",  # or a user's module that is named like one of Python's would be imported
        *(flag for flag, name in _FLAGS.items() for _ in range(getattr(sys.flags, name))),
        *(["-u"] if getattr(sys.__stdout__, "write_through", False) else []),
        *(f"-W{each}" for each in sys.warnoptions if each),
        *(f"-X{name}" if value is True else f"-X{name}={value}" for name, value in options),
    ]


def current_folder() -> Path:
    """Return the current folder, even if it has been removed."""
    try:
        return Path.cwd()
    except OSError:
        return Path()
