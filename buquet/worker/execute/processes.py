"""Helpers for starting and ending the processes of a worker."""

import os
import signal
import sys
from contextvars import ContextVar
from pathlib import Path

from buquet.concurrency.hosts import green_library
from buquet.errors import ConfigurationError
lazy from buquet.concurrency.user_code import flush_output

importing: ContextVar[str | None] = ContextVar("importing", default=None)
"""The module that `buquet worker` is importing. `Worker.run` refuses to start meanwhile, since the
import would then never finish."""

_PYTHON_FLAGS = {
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
    # Without -P, a user's module that is named like one of Python's would be imported.
    command = [sys.executable, "-P"]
    for flag, name in _PYTHON_FLAGS.items():
        level = getattr(sys.flags, name)
        command += [flag] * level
    if getattr(sys.__stdout__, "write_through", False):
        command.append("-u")
    command += [f"-W{option}" for option in sys.warnoptions if option]
    for name, value in sys._xoptions.items():  # noqa: SLF001 -- documented, despite its name
        command.append(f"-X{name}" if value is True else f"-X{name}={value}")
    return command


def current_folder() -> Path:
    """Return the current folder, even if it has been removed."""
    try:
        return Path.cwd()
    except OSError:
        return Path()


def exit_if_forked(pid: int, error: BaseException | None = None) -> None:
    """If this is not process `pid` but a handler's fork, exit at once, without exit handlers.

    The fork is a copy of the worker, and must not carry on as a second one. `error` is the
    exception of the user's code, if any.
    """
    if os.getpid() == pid:
        return
    flush_output(patience=60)  # there is no later chance
    # The exit code is the one that Python itself would use.
    if isinstance(error, SystemExit) and isinstance(error.code, int | None):
        os._exit((error.code or 0) & 0xFF)
    os._exit(0 if error is None else 1)


def refuse_threads_patched_by(*libraries: str) -> None:
    """Raise `ConfigurationError` if one of these libraries has turned threads into greenlets.

    A command waits for signals in calls that gevent does not patch, and which would block all
    greenlets. The child of an isolated handler hangs under eventlet too.
    """
    if (library := green_library()) in libraries:
        raise ConfigurationError(
            f"{library} has patched the threads of this process, so buquet would hang. Apply the "
            "patch only in the web server. To run tasks in greenlets, patch before buquet is "
            "imported, call worker.run() yourself, and isolate no handler."
        )


def describe_exit(code: int) -> str:
    """Describe how a process ended.

    >>> describe_exit(-11), describe_exit(1)
    ('was killed by SIGSEGV', 'exited with code 1')
    """
    if code >= 0:
        return f"exited with code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"
