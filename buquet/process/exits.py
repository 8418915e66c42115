"""How a process exits: its exit code, the error line on stderr, and a deadline.

When it exits, Python waits, however long it takes, for non-daemon threads, thread pools, children
of `multiprocessing` and exit handlers. And a hook that hangs keeps a run from ending at all. So
each exit has a deadline. The thread that enforces it does nothing else, takes no lock that others
hold, and writes nothing before it must.
"""

import os
import sys
import sysconfig
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import NoReturn

from buquet import errors
from buquet.client.sandbox import is_test_run
from buquet.clock import SystemClock
from buquet.concurrency.threads import new_thread
from buquet.core.texts import clean
from buquet.errors import BuquetError, SubmitUnclear, shortened
from buquet.process import lifeline, stderr, stdout
from buquet.process.stdout import OutputLost
from buquet.store.names import with_redacted_urls

DONE = 0
FAILED = 1
USAGE_ERROR = 2
NOT_FOUND = 3
NOT_ALLOWED = 4
STORE_UNUSABLE = 5
TOO_MANY_STUCK_THREADS = 6
BURST_LEFT_TASKS = 7
"""The exit code of `worker --burst` if tasks remain that are due later."""
NOT_NEEDED = 78
"""The exit code by which a worker process tells its supervisor that another one forks a pool of
processes, which does its share too."""
RESTART_REQUESTED = 79
"""The exit code by which a worker process asks its supervisor to replace it at once, after a source
change, `--max-tasks` or `--max-memory`."""

INTERRUPTED = 130
"""The code that a shell reports after Ctrl-C."""

BROKEN_PIPE = 141
"""The code that a shell reports after SIGPIPE."""


def exit_code_of(error: BuquetError) -> int:
    """Return the exit code for an error."""
    match error:
        case errors.ConfigurationError() | errors.InvalidOptions() | errors.InvalidPayload():
            return USAGE_ERROR
        case errors.TaskNotFound() | errors.ScheduleNotFound():
            return NOT_FOUND
        case errors.UniqueConflict() | errors.InvalidTransition():
            return NOT_ALLOWED
        case errors.StoreError() | SubmitUnclear() if not isinstance(error, errors.Contention):
            return STORE_UNUSABLE
        case errors.TooManyLostThreads():
            return TOO_MANY_STUCK_THREADS
    return FAILED


def one_line(text: str) -> str:
    """Return an error's text as one line, with control characters escaped and URLs redacted."""
    return clean(with_redacted_urls(" ".join(text.split())))


def show_traceback(error: Exception) -> None:
    """Write a traceback to stderr, with control characters escaped."""
    for line in "".join(traceback.format_exception(error)).splitlines():
        stderr.write(f"{clean(line)}\n")


def report_error(error: Exception, *, debug: bool) -> int:
    """Write an error to stderr in one line. Return the exit code."""
    if debug:
        show_traceback(error)
    match error:
        case BuquetError():
            is_brief = not isinstance(error, SubmitUnclear)  # its ids are needed
            stderr.error(one_line(shortened(str(error)) if is_brief else str(error)))
            return exit_code_of(error)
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
        exit_watchdog.start()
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
        status = report_error(error, debug=debug)
    code = status if isinstance(status, int) else FAILED
    exit_watchdog.exit_within(EXIT_TIMEOUT_SECONDS, code)
    lifeline.tell_supervisor(lifeline.EXIT_CODE_MESSAGE, code)  # or the exit would count as a crash
    sys.exit(status)


# --- the deadline

EXIT_TIMEOUT_SECONDS = 5.0
"""How long exit handlers and leftover threads may take once a command is done."""

CLEANUP_AFTER_GRACE_SECONDS = 10.0
"""How long a worker has after its grace period, for its last writes, its hooks and its exit."""

SECOND_STOP_TIMEOUT_SECONDS = 5.0
"""How long a worker has to exit after a second stop request, which ends the grace period."""

EXIT_MESSAGE_TIMEOUT_SECONDS = 0.5
"""How long a forced exit waits for its message, which says what blocked the process, to be
written."""


class ExitProcess(SystemExit):
    """Raised by buquet itself to exit the process.

    A plain `SystemExit` while a worker is being imported is reported as an error. This one is not.
    """


class ExitWatchdog:
    """Ends the process at a deadline. Does nothing until it is started."""

    def __init__(self) -> None:
        self._clock = SystemClock()
        self._changed = self._clock.event()
        self._deadline: float | None = None
        self._exit_code = 0
        self.is_started = False

    def start(self) -> None:
        """Start the thread that forces the process to exit when its deadline has passed."""
        self.is_started = True
        new_thread(self._watch, name="last-resort").start()

    def exit_within(self, seconds: float, code: int) -> None:
        """Force an exit with this code, unless the process ends by itself within `seconds`.

        If an earlier deadline is already set, it stays in force, but with the new exit code.
        """
        deadline = self._clock.monotonic() + seconds
        self._exit_code = code
        self._deadline = deadline if self._deadline is None else min(self._deadline, deadline)
        self._changed.set()

    def _watch(self) -> None:
        while self._deadline is None or self._clock.monotonic() < self._deadline:
            left = None if self._deadline is None else self._deadline - self._clock.monotonic()
            self._changed.wait(left)
            self._changed.clear()
        reporter = new_thread(_report_what_blocks_exit, name="report")
        with suppress(RuntimeError):  # too many threads, or the interpreter is nearly gone
            reporter.start()
            reporter.join(EXIT_MESSAGE_TIMEOUT_SECONDS)
        os._exit(self._exit_code)


exit_watchdog = ExitWatchdog()
"""Forces this process to exit on time. `run_and_exit` starts it, except within a test."""


def _report_what_blocks_exit() -> None:
    waited_for = ", ".join(_blocking_threads()) or "an exit handler or a child process"
    with suppress(OSError):
        os.write(
            2, f"buquet: The process did not exit on its own. Blocked by: {waited_for}.\n".encode()
        )


def _blocking_threads() -> Iterator[str]:
    """Name the threads that keep the process alive, and the user code that each is running."""
    frames = sys._current_frames()  # noqa: SLF001 -- the only way to see where a thread is
    for thread in threading.enumerate():
        place = _innermost_user_code(frames.get(thread.ident or 0))
        if place is not None and (thread is threading.main_thread() or not thread.daemon):
            yield f"{thread.name} is at {place}"


def _innermost_user_code(frame: FrameType | None) -> str | None:
    while frame is not None:
        path = frame.f_code.co_filename
        if not path.startswith(_LIBRARY_PATHS):
            return f"{path}:{frame.f_lineno} ({frame.f_code.co_name})"
        frame = frame.f_back
    return None


_LIBRARY_PATHS = (
    f"{sysconfig.get_path('stdlib')}{os.sep}",
    f"{Path(__file__).parents[1]}{os.sep}",
    "<frozen ",
    "<string>",
)
