"""Exit codes, and the line on stderr that explains a failure."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable
from typing import NoReturn

from buquet.core.texts import clean
from buquet.errors import (
    BuquetError,
    ConfigurationError,
    Contention,
    InvalidOptions,
    InvalidPayload,
    InvalidTransition,
    ScheduleNotFound,
    StoreError,
    SubmitUnclear,
    TaskNotFound,
    TooManyLostThreads,
    UniqueConflict,
    shortened,
)
from buquet.process import lifeline, stderr, stdout
from buquet.process.ending import EXIT_SECONDS, last_resort
from buquet.process.stdout import OutputLost
from buquet.testing.sandbox import is_test_run

DONE = 0
FAILED = 1
USAGE = 2
NOT_FOUND = 3
NOT_ALLOWED = 4
NO_STORE = 5
STUCK = 6
LEFT = 7
"""A burst has finished, but some tasks are due later."""
REPLACE = 79
"""Asks the supervisor for a replacement at once: the source has changed, or the process has reached
`--max-tasks`."""

INTERRUPTED = 130
"""What a shell reports for a program that was interrupted."""

BROKEN_PIPE = 141
"""What a shell reports for a program that died of SIGPIPE."""

_CODES: tuple[tuple[type[BuquetError], int], ...] = (
    (ConfigurationError, USAGE),
    (InvalidOptions, USAGE),
    (InvalidPayload, USAGE),
    (TaskNotFound, NOT_FOUND),
    (ScheduleNotFound, NOT_FOUND),
    (UniqueConflict, NOT_ALLOWED),
    (InvalidTransition, NOT_ALLOWED),
    (Contention, FAILED),
    (StoreError, NO_STORE),
    (SubmitUnclear, NO_STORE),
    (TooManyLostThreads, STUCK),
)


def code_of(error: BuquetError) -> int:
    """Return the exit code that stands for an error."""
    return next((code for kind, code in _CODES if isinstance(error, kind)), FAILED)


def one_line(text: str) -> str:
    """Return a text as one line, with control characters escaped."""
    return clean(" ".join(text.split()))


def show_traceback(error: Exception) -> None:
    """Write a traceback to stderr, with control characters escaped."""
    for line in "".join(traceback.format_exception(error)).splitlines():
        stderr.write(f"{clean(line)}\n")


def explain(error: Exception, *, debug: bool) -> int:
    """Report an error in one line. Return the exit code."""
    if debug:
        show_traceback(error)
    match error:
        case BuquetError():
            is_brief = not isinstance(error, SubmitUnclear)  # its ids are needed
            stderr.error(one_line(shortened(str(error)) if is_brief else str(error)))
            return code_of(error)
        case OutputLost():
            stdout.discard_output()
            stderr.error(f"Can't write to stdout: {error}.")
        case _:
            more = "" if debug else " Run it with --debug to see the traceback."
            stderr.error(f"{type(error).__name__}: {one_line(str(error))}.{more}")
    return FAILED


def run_and_exit(main: Callable[[], object], *, debug: bool = False) -> NoReturn:
    """Run the main function of a process, and exit on time even if threads or children are left."""
    if not is_test_run():  # the process is not ours, as under Flask's `test_cli_runner`
        last_resort.start()
    stdout.escape_unencodable()
    status: str | int | None = DONE
    try:
        main()
        stdout.flush()
    except SystemExit as end:
        status = end.code
    except KeyboardInterrupt:
        status = INTERRUPTED
    except BrokenPipeError:
        stdout.discard_output()
        status = BROKEN_PIPE
    except Exception as error:  # noqa: BLE001 -- nothing above this would explain it
        status = explain(error, debug=debug)
    code = status if isinstance(status, int) else FAILED
    last_resort.within(EXIT_SECONDS, code)
    lifeline.say_exit(code)
    sys.exit(status)
