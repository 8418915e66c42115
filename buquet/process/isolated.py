"""The program of a child that runs isolated handlers, one attempt at a time, on its main thread."""

from __future__ import annotations

import faulthandler
import os
import signal
import socket
import sys
import threading
from contextlib import suppress
from queue import SimpleQueue

from attrs import evolve

from buquet.core.model import Task
from buquet.core.records import Progress
from buquet.errors import BuquetError, TaskTimeout
from buquet.process.rebuilding import rebuild
from buquet.worker.execute.context import call_handler
from buquet.worker.execute.isolation.blueprint import Blueprint, Parts
from buquet.worker.execute.isolation.channel import (
    STOP_SIGNALS,
    TIME_IS_UP,
    Channel,
    Finished,
    Flags,
    Started,
)
from buquet.worker.execute.isolation.failures import Failure
from buquet.worker.execute.processes import current_folder, end_if_forked, flush_output
from buquet.worker.execute.tracebacks import describe
from buquet.worker.jobs import Claim
from buquet.worker.signals import answering


def main() -> None:
    """Serve the worker at the other end of the socket that the first argument names."""
    end = socket.socket(fileno=int(sys.argv[1]))
    end.set_inheritable(False)
    channel = Channel(end)
    if sys.stderr is not None:
        faulthandler.enable()
    # A handler that does nothing, since subprocesses would inherit SIG_IGN.
    with end, suppress(EOFError), answering(STOP_SIGNALS, lambda *_: None):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
        while (greeting := channel.receive()) is None:
            pass
        idle_group, blueprint = greeting
        os.setpgid(0, idle_group)
        try:
            parts = _start(blueprint, channel)
        except Exception as error:  # noqa: BLE001 -- the worker reports it
            channel.send(Started(str(error) if isinstance(error, BuquetError) else describe(error)))
            return
        # Again, since the application may have installed handlers of its own.
        with parts.queue, answering(STOP_SIGNALS, lambda *_: None):
            _Server(channel, parts, idle_group).serve()
            for hook in parts.shutdown:
                parts.queue.hooks.guarded(hook)


def _start(blueprint: Blueprint, channel: Channel) -> Parts:
    parts = rebuild(blueprint)
    for logger in blueprint.loggers:
        logger.apply(channel)
    for hook in parts.startup:
        parts.queue.hooks.call(hook)
    return parts


class _Server:
    def __init__(self, channel: Channel, parts: Parts, idle_group: int) -> None:
        self._channel = channel
        self._parts = parts
        self._idle_group = idle_group
        self._pid = os.getpid()
        self._folder = current_folder()
        self._claims: SimpleQueue[Claim | None] = SimpleQueue()
        self._claim: Claim | None = None
        self._lock = threading.Lock()
        """Keeps a progress report from arriving after the end of its attempt."""
        self._is_interruptible = False

    def serve(self) -> None:
        """Run attempts until the worker hangs up."""
        self._reset()
        threading.Thread(target=self._listen, name="buquet-listener", daemon=True).start()
        self._channel.send(Started())
        while self._run_next():
            pass

    def _run_next(self) -> bool:
        if (claim := self._claims.get()) is None:
            return False
        os.setpgid(0, 0)
        finished = self._attempt(claim)
        os.setpgid(0, self._idle_group)
        self._reset()
        flush_output()
        with self._lock:
            self._claim = None
        self._channel.send(evolve(finished, left_processes=_has_members(self._pid)))
        return True

    def _reset(self) -> None:
        """Restore the signals and the folder, which an attempt may have changed."""
        signal.signal(TIME_IS_UP, self._interrupt)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        with suppress(OSError):
            os.chdir(self._folder)

    def _attempt(self, claim: Claim) -> Finished:
        parts = self._parts
        handler = parts.handlers.handler_of(claim.task)
        try:
            try:
                self._is_interruptible = True
                output = call_handler(handler, claim, parts.queue, parts.middleware)
            finally:
                self._is_interruptible = False
        except BaseException as error:  # noqa: BLE001 -- SystemExit is the handler's failure too
            end_if_forked(self._pid, error)
            return Finished(failure=Failure.of(error, handler))
        end_if_forked(self._pid)
        return Finished(output)

    def _interrupt(self, *_: object) -> None:
        if self._is_interruptible:
            self._is_interruptible = False
            raise TaskTimeout

    def _listen(self) -> None:
        """Receive the worker's messages, and send the latest progress in between."""
        signal.pthread_sigmask(signal.SIG_BLOCK, [TIME_IS_UP])  # it must wake the main thread
        reported: Progress | None = None
        with suppress(EOFError):
            while True:
                message = self._channel.receive()
                with self._lock:
                    if isinstance(message, Task):
                        self._claim = Claim(message, claimed_at=0)
                        self._claims.put(self._claim)
                    elif self._claim is None:
                        continue
                    elif isinstance(message, Flags):
                        self._claim.cancel_requested = message.cancel_requested
                        self._claim.lease_lost = message.lease_lost
                    elif self._claim.progress not in (None, reported):
                        self._channel.send(reported := self._claim.progress)
        self._claims.put(None)


def _has_members(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except OSError as error:
        return not isinstance(error, ProcessLookupError)
    return True
