"""Runs several worker processes: replaces those that die, and stops them together.

They are spawned, never forked: each makes its own connections and imports the module again.
Everything that happens goes into one mailbox, from the thread that reads signals and from one
thread per process. The main thread takes it out and acts on it.

Each process exits on time by itself. The supervisor has its own limit, a little later, and kills
whatever is still running then.
"""

from __future__ import annotations

import logging
import math
import os
import signal
import socket
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue

from attrs import define, field, frozen

from buquet.clock import Clock, SystemClock
from buquet.concurrency.backoff import backoff_seconds
from buquet.process import lifeline
from buquet.process.exits import (
    AT_ONCE_SECONDS,
    CLEANUP_SECONDS,
    DONE,
    EXIT_SECONDS,
    FAILED,
    INTERRUPTED,
    LEFT,
    NO_STORE,
    REPLACE,
    USAGE,
)
from buquet.process.lifeline import Lifeline
from buquet.process.stopping import (
    AT_ONCE,
    GRACEFULLY,
    HINT,
    SIGNALS,
    StopRequests,
    handling_signals,
)
from buquet.worker import health
from buquet.worker.execute.processes import describe_exit, python_command

logger = logging.getLogger(__name__)

PATH_VARIABLE = "BUQUET_SUPERVISOR_PATH"
"""Gives a process the supervisor's `sys.path`, which `manage.py` may have extended."""

FIRST_DELAY = 0.5
MAX_DELAY = 30.0
"""The first and the longest delay before a dead process is replaced, in seconds."""

STABLE_SECONDS = 60.0
"""A process that has lived this long resets the delay to `FIRST_DELAY`."""

MARGIN = 2.0
"""How many seconds after its own deadline a process is killed."""

POLL_SECONDS = 1.0
"""Seconds between two checks for messages and health files."""


MAX_SILENT_POLLS = 600
"""A process that has been silent for this many checks, about ten minutes, is killed: a handler, in
a regular expression for example, keeps the interpreter from running anything else, so no timeout,
heartbeat or signal gets through. Checks are counted, not seconds, since the whole machine may have
been suspended."""


@frozen(kw_only=True)
class Plan:
    """The processes to run."""

    command: Callable[[int], Sequence[str]]
    """Returns the arguments of the n-th process."""
    processes: int
    environment: Callable[[int], Mapping[str, str]] = lambda _: {}
    """Returns additional environment variables for the n-th process."""
    is_burst: bool = False
    """Whether a process that exits normally is done, and not replaced."""
    is_reloaded: bool = False
    """Whether the source is watched. An invalid setting is then not fatal: it may be fixed."""
    health_file: Path | None = None
    """Touched as long as every process touches its own, which has `.n` appended to the name."""

    def touch_health_file(self) -> None:
        """Give the health file the oldest modification time of the processes' own files."""
        if self.health_file is not None:
            numbers = range(1, self.processes + 1)
            others = [health.file_of(self.health_file, number) for number in numbers]
            health.copy_oldest_mtime(self.health_file, others)


@define(eq=False)
class Slot:
    """A place for a process and, after it has died, its replacement."""

    number: int
    process: subprocess.Popen[bytes] | None = None
    line: Lifeline | None = None
    grace: float = 0.0
    """The grace period that its process has reported, in seconds."""
    kill_at: float = math.inf
    """When its process is killed, if it is still running."""
    announced_code: int | None = None
    """The exit code that its process has announced."""
    silent_polls: int = 0
    """For how many checks in a row its process has sent nothing."""
    spawned_at: float = 0.0
    start_at: float | None = 0.0
    """When to start the next process. None while one is running, or if there is to be none."""
    failures: int = 0
    """How many of its processes in a row have died early, or could not be started."""

    @property
    def is_over(self) -> bool:
        """Whether it has no process and will get none."""
        return self.process is None and self.start_at is None

    def next_delay(self, now: float) -> float:
        """Return the delay before the replacement starts, which grows with each failure."""
        if now - self.spawned_at >= STABLE_SECONDS:
            self.failures = 0
        delay = backoff_seconds(self.failures, first=FIRST_DELAY, longest=MAX_DELAY)
        self.failures += 1
        return delay


@define(eq=False)
class Supervisor:
    """Starts the processes of a plan, and replaces those that die, until all have ended."""

    plan: Plan
    clock: Clock = field(factory=SystemClock)
    counters: Counter[str] = field(factory=Counter, init=False)
    """How many processes were started, and how many died."""
    _slots: list[Slot] = field(init=False)
    # Its put() may be called by a signal handler in the midst of its get().
    _mail: SimpleQueue[Callable[[], None]] = field(factory=SimpleQueue, init=False)
    _stops: int = field(default=0, init=False)
    _code: int = field(default=DONE, init=False)

    def __attrs_post_init__(self) -> None:
        self._slots = [Slot(number) for number in range(1, self.plan.processes + 1)]

    def run(self) -> int:
        """Run the processes until they are done or told to stop.

        Returns:
            The exit code: 0 if all of them ended normally.
        """
        requests = StopRequests(lambda count: self._mail.put(partial(self._on_stop, count)))
        with handling_signals(requests), self._reaping():
            while not all(slot.is_over for slot in self._slots):
                self._start_due_slots()
                self._act_on_mail()
                for slot in self._slots:
                    self._read_messages(slot)
                    self._kill_if_late(slot)
                self._reap_orphans()
                self.plan.touch_health_file()
        logger.info("All processes have exited.")
        if self._code == LEFT and self.counters["died"]:
            logger.warning(
                "Some processes died and may have left tasks unfinished. Run it again in a minute."
            )
        return self._code

    # --- actions

    def _start_due_slots(self) -> None:
        for slot in self._slots:
            if slot.start_at is not None and slot.start_at <= self.clock.monotonic():
                self._start(slot)

    def _start(self, slot: Slot) -> None:
        slot.start_at, slot.spawned_at = None, self.clock.monotonic()
        slot.kill_at, slot.announced_code, slot.silent_polls = math.inf, None, 0
        try:
            slot.process, slot.line = self._spawn(slot.number)
        except OSError as error:  # no memory, or no more processes: that may pass
            delay = slot.next_delay(self.clock.monotonic())
            slot.start_at = self.clock.monotonic() + delay
            logger.warning("Process %d can't be started now: %s", slot.number, error)
            return
        self.counters["started"] += 1
        logger.info("Process %d has pid %d.", slot.number, slot.process.pid)
        threading.Thread(
            target=self._report_end,
            args=(slot, slot.process),
            name=f"buquet-process-{slot.number}",
            daemon=True,
        ).start()

    def _spawn(self, number: int) -> tuple[subprocess.Popen[bytes], Lifeline]:
        ours, theirs = socket.socketpair()
        variables = {**self.plan.environment(number), lifeline.VARIABLE: str(theirs.fileno())}
        variables[PATH_VARIABLE] = os.pathsep.join(map(str, sys.path))
        with theirs:
            process = subprocess.Popen(  # noqa: S603 -- this very program, with the options that it was given
                [*python_command(), "-m", "buquet.process", *self.plan.command(number)],
                stdin=subprocess.DEVNULL,
                env=os.environ | variables,
                pass_fds=(theirs.fileno(),),
                # A group of its own: Ctrl-C is for the supervisor, which passes it on once.
                process_group=0,
            )
        return process, Lifeline(ours)

    def _report_end(self, slot: Slot, process: subprocess.Popen[bytes]) -> None:
        code = process.wait()
        self._mail.put(partial(self._on_end, slot, code))

    def _act_on_mail(self) -> None:
        """Wait for mail or the next deadline, and handle all mail."""
        with suppress(Empty):
            self._mail.get(timeout=self._time_left())()
            while True:
                self._mail.get_nowait()()

    def _time_left(self) -> float:
        moments = [slot.start_at for slot in self._slots if slot.start_at is not None]
        moments += [slot.kill_at for slot in self._slots]
        now = self.clock.monotonic()
        return min([POLL_SECONDS, *(max(moment - now, 0.0) for moment in moments)])

    def _kill_if_late(self, slot: Slot) -> None:
        if slot.process is not None and slot.kill_at <= self.clock.monotonic():
            slot.kill_at = math.inf
            logger.warning("Process %d did not exit; killing it.", slot.number)
            slot.process.kill()
        elif slot.process is not None and slot.silent_polls == MAX_SILENT_POLLS:
            logger.warning(
                "Process %d is frozen by one of its tasks; killing it. "
                "The task will be retried if it has retries left.",
                slot.number,
            )
            slot.process.kill()

    def _kill_after(self, slot: Slot, seconds: float) -> None:
        """Kill a process if it is still running after this time and a margin."""
        slot.kill_at = min(slot.kill_at, self.clock.monotonic() + seconds + MARGIN)

    # --- events

    def _on_stop(self, count: int) -> None:
        """Stop all processes: gracefully, then at once, then by force."""
        self._stops = max(self._stops, count)
        if count == GRACEFULLY:
            logger.info("Stopping: waiting for the processes to finish their tasks.%s", HINT)
        for slot in self._slots:
            slot.start_at = None
            if slot.process is None or slot.line is None:
                continue
            if count == GRACEFULLY:
                self._kill_after(slot, slot.grace + CLEANUP_SECONDS)
                slot.line.send(lifeline.STOP)
            elif count == AT_ONCE:
                self._kill_after(slot, AT_ONCE_SECONDS)
                slot.line.send(lifeline.NOW)
            else:
                slot.kill_at = self.clock.monotonic()

    def _read_messages(self, slot: Slot) -> None:
        slot.silent_polls += 1
        for word, *more in slot.line.poll() if slot.line else ():
            slot.silent_polls = 0
            if word == lifeline.GRACE:
                slot.grace = float(more[0])
                if self._stops:  # it was told to stop before it could say this
                    slot.kill_at = math.inf
                    self._kill_after(slot, slot.grace + CLEANUP_SECONDS)
            elif word == lifeline.ENDING:
                self._kill_after(slot, slot.grace + CLEANUP_SECONDS)
            elif word == lifeline.EXIT:
                slot.announced_code = int(more[0])
                self._kill_after(slot, EXIT_SECONDS)

    def _on_end(self, slot: Slot, code: int) -> None:
        self._read_messages(slot)
        if slot.line is not None:
            slot.line.close()
        slot.process = slot.line = None
        if self._stops:
            self._note_exit_during_stop(slot, code)
        elif slot.announced_code != code:
            if self.plan.is_burst:  # its tasks can be claimed once its lease has run out
                self._code = max(self._code, LEFT)
            self._start_later(slot, code)
        elif code == REPLACE:
            slot.start_at = self.clock.monotonic()
        elif code in (DONE, LEFT) and self.plan.is_burst:
            self._code = max(self._code, code)
            logger.info("Process %d exited: nothing is due.", slot.number)
        elif self._is_fatal(code):
            self._code = code
            self._on_stop(GRACEFULLY)
        else:
            self._start_later(slot, code)

    def _note_exit_during_stop(self, slot: Slot, code: int) -> None:
        # A process that has not installed its signal handlers yet dies of the signal, with no task.
        if code not in (DONE, LEFT, REPLACE, INTERRUPTED) and -code not in SIGNALS:
            logger.warning("Process %d %s.", slot.number, describe_exit(code))
            self.counters["died"] += 1
            self._code = self._code or FAILED

    def _is_fatal(self, code: int) -> bool:
        """Return whether a replacement would only fail in the same way."""
        if code == USAGE:
            return not self.plan.is_reloaded
        return code == NO_STORE and self.plan.is_burst

    def _start_later(self, slot: Slot, code: int) -> None:
        delay = slot.next_delay(self.clock.monotonic())
        slot.start_at = self.clock.monotonic() + delay
        self.counters["died"] += code != DONE
        level = logging.INFO if code == DONE else logging.WARNING
        text = "Process %d %s; another will replace it in %g s."
        logger.log(level, text, slot.number, describe_exit(code), delay)

    # --- the duties of process 1

    @contextmanager
    def _reaping(self) -> Iterator[None]:
        """As process 1, get notified when orphaned processes end."""
        if not _is_process_1():
            yield
            return
        before = signal.signal(signal.SIGCHLD, lambda *_: self._mail.put(self._reap_orphans))
        try:
            yield
        finally:
            signal.signal(signal.SIGCHLD, before)

    def _reap_orphans(self) -> None:
        """As process 1, reap the orphans that have ended."""
        if not _is_process_1():
            return
        ours = {slot.process.pid for slot in self._slots if slot.process}
        with suppress(ChildProcessError):
            # Only peek: a worker's exit status belongs to the thread that waits for it.
            while found := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                if found.si_pid in ours:
                    return  # the mail of its end brings us here again
                os.waitpid(found.si_pid, os.WNOHANG)


def _is_process_1() -> bool:
    return os.getpid() == 1
