"""What differs between Windows and POSIX systems, and between Python and a bundled program."""

# ruff: noqa: S603 -- it starts this very program

import math
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from buquet.clock import SystemClock
from buquet.errors import ConfigurationError

if sys.platform == "win32":
    import msvcrt
else:
    lazy import select
    lazy import termios
    lazy import tty

_IS_WINDOWS = sys.platform == "win32"

MAX_MAIN_THREAD_WAIT_SECONDS = 0.2 if _IS_WINDOWS else math.inf
"""The longest wait for an event in the main thread. On Windows, Ctrl-C does not interrupt it."""

GROUP_EXIT_SECONDS = 0.5
"""How long a process group gets between SIGTERM and SIGKILL."""

HAS_POSIX_STDERR = not _IS_WINDOWS
"""On Windows, no call tells whether a pipe has room, and a console may garble bytes and colours."""

CAN_REUSE_ADDRESS = not _IS_WINDOWS
"""On Windows, `SO_REUSEADDR` would let a server take a port on which another is listening."""

EXPORT_COMMAND = "set" if _IS_WINDOWS else "export"
"""The shell's command that sets an environment variable."""

SQLITE_TMPDIR_VARIABLES = ("TMP", "TEMP") if _IS_WINDOWS else ("SQLITE_TMPDIR", "TMPDIR")
"""The environment variables in which SQLite looks for its temporary directory, in order."""

NO_WAIT = getattr(socket, "MSG_DONTWAIT", 0)
"""A flag for `send`, which Windows lacks."""

STOP_SIGNALS = (
    signal.SIGTERM,
    signal.SIGINT,
    getattr(signal, "SIGBREAK" if _IS_WINDOWS else "SIGHUP"),
)
"""The signals that stop a worker. A service manager may send them to the children of isolated
handlers too, but only the worker acts on them."""

WAKE_MAIN_THREAD_SIGNAL = getattr(signal, "SIGURG", signal.SIGINT)
"""The signal of `wake_main_thread`. On Windows, only SIGINT interrupts a sleep."""


def wake_main_thread() -> None:
    """Make the main thread run its handler of `WAKE_MAIN_THREAD_SIGNAL`."""
    if _IS_WINDOWS:
        signal.raise_signal(WAKE_MAIN_THREAD_SIGNAL)
    else:
        signal.pthread_kill(threading.main_thread().ident or 0, WAKE_MAIN_THREAD_SIGNAL)


def open_signal_pipe() -> tuple[int, int]:
    """Return a pipe for `set_wakeup_fd`, and unblock signals that a parent has left blocked."""
    read_end, write_end = os.pipe()
    if not _IS_WINDOWS:
        os.set_blocking(write_end, False)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {*STOP_SIGNALS, WAKE_MAIN_THREAD_SIGNAL})
    return read_end, write_end


def start_with_socket(
    command: list[str], environment: dict[str, str], end: socket.socket
) -> subprocess.Popen[bytes]:
    """Start a Python that gets no Ctrl-C. It opens `end` with `open_inherited_socket`."""
    if sys.platform == "win32":
        # A socket is shared with one process id, so bypass a venv's launcher like multiprocessing.
        process = subprocess.Popen(
            [sys._base_executable, *command[1:]],  # noqa: SLF001
            env=environment | {"__PYVENV_LAUNCHER__": command[0]},
            stdin=subprocess.PIPE,
            creationflags=subprocess.CREATE_NEW_PROCESS_GROUP,
        )
        with process.stdin:
            process.stdin.write(end.share(process.pid))
        return process
    return subprocess.Popen(
        command, env=environment, stdin=subprocess.DEVNULL, pass_fds=[end.fileno()], process_group=0
    )


def kill_process_group(leader_pid: int) -> None:
    """Kill whatever a process from `start_with_socket` has left running, except on Windows."""
    if sys.platform != "win32":
        with suppress(ProcessLookupError, PermissionError):  # macOS refuses a group of zombies
            # An immediate SIGKILL would keep the resource tracker of `multiprocessing`, which
            # ignores SIGTERM, from freeing the dead process's shared memory.
            os.killpg(leader_pid, signal.SIGTERM)
            clock = SystemClock()
            kill_at = clock.monotonic() + GROUP_EXIT_SECONDS
            while clock.monotonic() < kill_at:
                clock.sleep(0.01)
                os.killpg(leader_pid, 0)  # raises once the group is empty
            os.killpg(leader_pid, signal.SIGKILL)


def open_inherited_socket(descriptor: int) -> socket.socket:
    """Open the socket that the parent has passed to `start_with_socket`."""
    if sys.platform == "win32":
        return socket.fromshare(sys.stdin.buffer.read())
    return socket.socket(fileno=descriptor)


def require_interpreter(feature: str) -> None:
    """Refuse a feature that starts Python, if `sys.executable` would start a whole program."""
    is_compiled = hasattr(sys.modules["__main__"], "__compiled__")  # by Nuitka
    if getattr(sys, "frozen", False) or is_compiled or not sys.executable:
        raise ConfigurationError(
            f"{feature} starts Python, which a bundled program does not have. Do without it, or "
            "run the worker from a normal installation."
        )


def require_isolation() -> None:
    """Refuse `isolate=True` where buquet can't start or kill such a child process."""
    require_interpreter("isolate=True")
    if _IS_WINDOWS:
        raise ConfigurationError(
            "isolate=True is not supported on Windows, which lacks the signals that it needs. "
            "Leave it out there, as in isolate=sys.platform != 'win32'."
        )


@contextmanager
def reading_keys() -> Iterator[Callable[[float], bytes | None]]:
    """Yield a function that waits some seconds for a key, and returns the key or None."""
    if sys.platform == "win32":

        def read_key(seconds: float) -> bytes | None:
            clock = SystemClock()
            end = clock.monotonic() + seconds
            while not msvcrt.kbhit() and clock.monotonic() < end:
                clock.sleep(0.05)
            return msvcrt.getch() if msvcrt.kbhit() else None

        yield read_key
    else:
        terminal = sys.stdin.fileno()

        def read_key(seconds: float) -> bytes | None:
            ready, _, _ = select.select([terminal], [], [], seconds)
            return os.read(terminal, 64)[:1] if ready else None

        before = termios.tcgetattr(terminal)
        try:
            tty.setcbreak(terminal)
            yield read_key
        finally:
            termios.tcsetattr(terminal, termios.TCSADRAIN, before)
