"""Makes a process exit on time, whatever user code leaves running.

When it exits, Python waits, however long it takes, for non-daemon threads, thread pools, children
of `multiprocessing` and exit handlers. And a hook that hangs keeps a run from ending at all. So
each exit has a deadline. The thread that enforces it does nothing else, takes no lock that others
hold, and writes nothing before it must.
"""

from __future__ import annotations

import os
import sys
import sysconfig
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import FrameType

from buquet.clock import Clock, SystemClock

EXIT_SECONDS = 5.0
"""How long exit handlers and leftover threads may take once a command is done."""

TIDY_SECONDS = 10.0
"""How long a worker may take, after its grace period, for its last writes, its hooks and its
exit."""

AT_ONCE_SECONDS = 5.0
"""The same after a second request to stop, which ends the grace period."""

REPORT_SECONDS = 0.5
"""How long writing the last line may take."""


class Leave(SystemExit):
    """Raised in the main thread to break off an import when the process is told to stop."""


class LastResort:
    """Ends the process at a deadline. Does nothing until it is started."""

    def __init__(self, clock: Clock | None = None) -> None:
        self._clock = clock or SystemClock()
        self._changed = self._clock.event()
        self._end_at: float | None = None
        self._code = 0

    def start(self) -> None:
        """Start to watch the deadline."""
        threading.Thread(target=self._watch, name="buquet-last-resort", daemon=True).start()

    def within(self, seconds: float, code: int) -> None:
        """Exit with this code, unless the process ends by itself within some seconds.

        An earlier deadline stays in force. Only the exit code can be updated.
        """
        end_at = self._clock.monotonic() + seconds
        self._code = code
        self._end_at = end_at if self._end_at is None else min(self._end_at, end_at)
        self._changed.set()

    def _watch(self) -> None:
        while self._end_at is None or self._clock.monotonic() < self._end_at:
            left = None if self._end_at is None else self._end_at - self._clock.monotonic()
            self._changed.wait(left)
            self._changed.clear()
        reporter = threading.Thread(target=_report, name="buquet-report", daemon=True)
        with suppress(RuntimeError):  # too many threads, or the interpreter is nearly gone
            reporter.start()
            reporter.join(REPORT_SECONDS)
        os._exit(self._code)


last_resort = LastResort()
"""The one of this process. `run_and_exit` starts it, but not within a test."""


def _report() -> None:
    waited_for = ", ".join(_leftovers()) or "an exit handler or a child process"
    with suppress(OSError):
        os.write(
            2, f"buquet: The process did not exit on its own. Blocked by: {waited_for}.\n".encode()
        )


def _leftovers() -> Iterator[str]:
    """Name the threads that keep the process alive, and the user code that each is running."""
    frames = sys._current_frames()  # noqa: SLF001 -- the only way to see where a thread is
    for thread in threading.enumerate():
        place = _user_code(frames.get(thread.ident or 0))
        if place is not None and (thread is threading.main_thread() or not thread.daemon):
            yield f"{thread.name} is at {place}"


def _user_code(frame: FrameType | None) -> str | None:
    while frame is not None:
        path = frame.f_code.co_filename
        if not path.startswith(_NOT_OF_THE_USER):
            return f"{path}:{frame.f_lineno} ({frame.f_code.co_name})"
        frame = frame.f_back
    return None


_NOT_OF_THE_USER = (
    f"{sysconfig.get_path('stdlib')}/",
    f"{Path(__file__).parents[1]}/",
    "<frozen ",
    "<string>",
)
