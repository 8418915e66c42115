"""The socket between a worker and a child, and the pickled messages that it carries.

Both ends are the same program, so messages are pickles. `multiprocessing.connection` would wait
forever for the rest of a message from a child that froze while sending it.
"""

import inspect
import io
import logging
import os
import pickle
import reprlib
import signal
import socket
import struct
import threading
from contextlib import suppress
from typing import Any

from attrs import frozen

from buquet.worker.lifetime.signals import NO_SIGPIPE

MAX_SOCKET_WAIT_SECONDS = 0.1
"""The longest wait for the socket. Between waits, each end checks its timeouts and state."""

# Windows lacks some signals, and producers import this module there.
INTERRUPT_SIGNAL = getattr(signal, "SIGUSR2", signal.SIGTERM)
"""The signal that raises `TaskTimeout`, `CancelledError` or `WorkerStopping` in a child. Unlike a
message on the socket, a signal interrupts a blocking system call."""

CHILD_MAIN_MODULE_NAME = "__mp_main__"
"""The name of the worker's script in a child, as in `multiprocessing`."""

_LENGTH_PREFIX = struct.Struct("!Q")


@frozen
class StartupMessage:
    """A child's first message: it is ready for tasks, or `problem` says why not."""

    problem: str | None = None


@frozen
class ClaimState:
    """The worker's message about a cancel of the running task, a lost lease, or a stop."""

    cancel_requested: bool = False
    lease_lost: bool = False
    is_worker_stopping: bool = False
    is_grace_over: bool = False


@frozen
class LogMessage:
    """A child's message with a log record, for the handlers of one logger in the worker."""

    logger: str
    fields: dict[str, bytes | None]

    def emit(self) -> None:
        """Pass the record to the worker's log handlers."""
        record = logging.makeLogRecord({name: try_loads(it) for name, it in self.fields.items()})
        for handler in logging.getLogger(self.logger).handlers:
            if record.levelno >= handler.level:
                handler.handle(record)


class Channel:
    """One end of a socket pair. Any thread may send, and one receives."""

    def __init__(self, end: socket.socket) -> None:
        end.settimeout(MAX_SOCKET_WAIT_SECONDS)
        self._socket = end
        self._received = bytearray()
        self._unsent = bytearray()
        self._send_lock = threading.RLock()

    def post(self, message: object) -> None:
        """Queue a message for `flush`."""
        body = pickle.dumps(message)
        with self._send_lock:
            self._unsent += _LENGTH_PREFIX.pack(len(body)) + body

    def flush(self) -> bool:
        """Send queued messages while the other end reads. Return whether all were sent."""
        with self._send_lock:
            try:
                while self._unsent:
                    del self._unsent[: self._socket.send(self._unsent, NO_SIGPIPE)]
            except TimeoutError:
                return False
            except OSError:
                # The connection is broken. `receive` reports that, after it has returned the
                # messages that the other end has already sent.
                self._unsent.clear()
        return True

    def send(self, message: object) -> None:
        """Send a message, however long that takes."""
        self.post(message)
        while not self.flush():
            pass

    def receive(self) -> Any:
        """Return the next message; None if nothing arrives for `MAX_SOCKET_WAIT_SECONDS`.

        Raises:
            EOFError: if the other end has closed, or the connection is broken.
        """
        try:
            while (body := self._pop_message()) is None:
                piece = self._socket.recv(65536)
                if not piece:
                    raise EOFError
                self._received += piece
            return pickle.loads(body)  # noqa: S301 -- from our own process, never from the store
        except TimeoutError:
            return None
        except Exception as error:  # a reset, or a message that a timeout has cut in two
            raise EOFError from error

    def _pop_message(self) -> bytearray | None:
        if len(self._received) < _LENGTH_PREFIX.size:
            return None
        end = _LENGTH_PREFIX.size + _LENGTH_PREFIX.unpack_from(self._received)[0]
        if len(self._received) < end:
            return None
        body = self._received[_LENGTH_PREFIX.size : end]
        del self._received[:end]
        return body

    def hang_up(self) -> None:
        """Tell the other end that no more messages will come."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """Close this end."""
        self._socket.close()


class LogForwarder(logging.Handler):
    """A child's log handler that sends records to the handlers of one logger in the worker."""

    def __init__(self, logger: str, channel: Channel) -> None:
        super().__init__()
        self._logger = logger
        self._channel = channel
        self._pid = os.getpid()

    def emit(self, record: logging.LogRecord) -> None:
        """Send a record, with its message already formatted."""
        if os.getpid() != self._pid:  # a fork would write into the middle of our messages
            logging.StreamHandler().emit(record)
            return
        try:
            self.format(record)  # fills in `message` and `exc_text`
            fields = vars(record) | {"msg": record.message, "args": None, "exc_info": None}
            pickled = {
                name: try_dumps(value) or try_dumps(reprlib.repr(value))
                for name, value in fields.items()
            }
            self._channel.send(LogMessage(self._logger, pickled))
        except Exception:  # noqa: BLE001 -- as in every log handler
            self.handleError(record)


def try_dumps(value: object) -> bytes | None:
    """Return the pickle of a user's object, or None if it has none."""
    try:
        return pickle.dumps(value)
    except Exception:  # noqa: BLE001 -- whatever its __reduce__ raises
        return None


def try_loads(pickled: bytes | None) -> Any:
    """Unpickle the result of `try_dumps`; None if that fails in this process."""
    try:
        return pickled and _Unpickler(io.BytesIO(pickled)).load()
    except Exception:  # noqa: BLE001 -- whatever its constructor raises
        return None


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        return super().find_class("__main__" if module == CHILD_MAIN_MODULE_NAME else module, name)


def name_of(value: object) -> str:
    """Return the dotted name of a function, or of an object's class, as the worker knows it."""
    is_code = inspect.isroutine(value) or inspect.isclass(value)
    # Any object with `__get__` counts as a routine, as a `partial` does.
    named: Any = value if is_code and hasattr(value, "__qualname__") else type(value)
    name = f"{getattr(named, '__module__', '')}.{named.__qualname__}"
    return name.replace(CHILD_MAIN_MODULE_NAME, "__main__")
