"""The messages between a worker and a child, and the socket that carries them.

Both ends are the same program, so messages are pickles. `multiprocessing.connection` would wait
forever for the rest of a message from a child that froze while sending it.
"""

from __future__ import annotations

import pickle
import signal
import socket
import struct
import threading
from contextlib import suppress
from typing import Any

from attrs import frozen

from buquet.worker.execute.isolation.failures import Failure
from buquet.worker.signals import NO_SIGPIPE

TICK = 0.1
"""The longest wait for the socket, in seconds. Between waits, each end has other duties."""

# Windows lacks some signals, and producers import this module there.
TIME_IS_UP = getattr(signal, "SIGUSR2", signal.SIGTERM)
"""Raises `TaskTimeout` in a child. Unlike a message, it interrupts a blocking system call."""

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, getattr(signal, "SIGHUP", signal.SIGTERM))
"""A platform may send these to every process. Only the worker acts on them."""


_LENGTH = struct.Struct("!Q")


@frozen
class Started:
    """From a child: it is ready for tasks, unless there is a problem."""

    problem: str | None = None


@frozen
class Flags:
    """From the worker: the cancellation and lease state of the running task."""

    cancel_requested: bool = False
    lease_lost: bool = False


@frozen
class Finished:
    """From a child: the attempt is over."""

    output: Any = None
    failure: Failure | None = None
    left_processes: bool = False


class Channel:
    """One end of a socket pair. Any thread may send, and one receives."""

    def __init__(self, end: socket.socket) -> None:
        end.settimeout(TICK)
        self._end = end
        self._received = bytearray()
        self._unsent = bytearray()
        self._sending = threading.RLock()

    def post(self, message: object) -> None:
        """Queue a message for `flush`."""
        body = pickle.dumps(message)
        with self._sending:
            self._unsent += _LENGTH.pack(len(body)) + body

    def flush(self) -> bool:
        """Send queued messages while the other end reads. Return whether all were sent."""
        with self._sending:
            try:
                while self._unsent:
                    del self._unsent[: self._end.send(self._unsent, NO_SIGPIPE)]
            except TimeoutError:
                return False
            except OSError:  # `receive` reports it, after what the other end has still sent
                self._unsent.clear()
        return True

    def send(self, message: object) -> None:
        """Send a message, however long that takes."""
        self.post(message)
        while not self.flush():
            pass

    def receive(self) -> Any:
        """Return the next message, or None after an idle tick. Raise `EOFError` at the end."""
        try:
            while (body := self._take()) is None:
                piece = self._end.recv(65536)
                if not piece:
                    raise EOFError
                self._received += piece
            return pickle.loads(body)  # noqa: S301 -- from our own process, never from the store
        except TimeoutError:
            return None
        except Exception as error:  # a reset, or a message that a timeout has cut in two
            raise EOFError from error

    def _take(self) -> bytearray | None:
        if len(self._received) < _LENGTH.size:
            return None
        end = _LENGTH.size + _LENGTH.unpack_from(self._received)[0]
        if len(self._received) < end:
            return None
        body = self._received[_LENGTH.size : end]
        del self._received[:end]
        return body

    def hang_up(self) -> None:
        """Tell the other end that no more messages will come."""
        with suppress(OSError):
            self._end.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """Close this end."""
        self._end.close()
