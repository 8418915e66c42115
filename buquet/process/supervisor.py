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
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from queue import Empty, SimpleQueue

from attrs import define

from buquet.clock import Clock, SystemClock
from buquet.concurrency.backoff import backoff_seconds
from buquet.process import exits, exporter, lifeline, starting, stdout, stopping
from buquet.process.exits import DONE, LEFT, REPLACE
from buquet.process.lifeline import Lifeline
from buquet.process.service import PATH_VARIABLE, Service
from buquet.process.stopping import AT_ONCE, GRACEFULLY, HINT, StopRequests
from buquet.worker import health
from buquet.worker.execute.processes import describe_exit, python_command

logger = logging.getLogger(__name__)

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


def supervise(service: Service) -> None:
    """Run a service in several processes, and raise `ExitProcess` unless all end normally."""
    service.set_up_logging(with_pid=True)
    starting.end()
    with (
        exporter.serving_totals(service.metrics_port, service.metrics_host) as environment,
        stdout.reserved_for_json(service.as_json),
    ):
        supervisor = Supervisor(service, environment)
        code = supervisor.run()
    if service.as_json:
        stdout.say_json({"processes": service.processes or 1, **supervisor.counters})
    if code != DONE:
        raise exits.ExitProcess(code)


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

    def schedule_restart(self, now: float) -> float:
        """Set `start_at`, and return the delay until then, which grows with each failure."""
        if now - self.spawned_at >= STABLE_SECONDS:
            self.failures = 0
        delay = backoff_seconds(self.failures, first=FIRST_DELAY, longest=MAX_DELAY)
        self.failures += 1
        self.start_at = now + delay
        return delay


class Supervisor:
    """Starts the processes of a service, and replaces those that die, until all have ended.

    `environment` returns additional variables for the n-th process.
    """

    def __init__(
        self,
        service: Service,
        environment: Callable[[int], Mapping[str, str]],
        clock: Clock | None = None,
    ) -> None:
        self.service = service
        self.clock = clock or SystemClock()
        self.counters: Counter[str] = Counter()
        """How many processes were started, and how many died."""
        self._environment = environment
        self._slots = [Slot(number + 1) for number in range(service.processes or 1)]
        # Its put() may be called by a signal handler in the midst of its get().
        self._mail: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._is_stopping = False
        self._code = DONE

    def run(self) -> int:
        """Run the processes until they are done or told to stop.

        Returns:
            The exit code: 0 if all of them ended normally.
        """
        requests = StopRequests(lambda count: self._mail.put(partial(self._on_stop, count)))
        with stopping.handling_signals(requests), self._reaping():
            while not all(slot.is_over for slot in self._slots):
                self._start_due_slots()
                self._act_on_mail()
                for slot in self._slots:
                    self._read_messages(slot)
                    self._kill_if_late(slot)
                self._reap_orphans()
                self._touch_health_file()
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
            slot.schedule_restart(self.clock.monotonic())
            logger.warning("Process %d can't be started now: %s", slot.number, error)
            return
        self.counters["started"] += 1
        logger.info("Process %d has pid %d.", slot.number, slot.process.pid)
        watch = partial(self._report_end, slot, slot.process)
        stopping.start_thread(f"buquet-process-{slot.number}", watch)

    def _spawn(self, number: int) -> tuple[subprocess.Popen[bytes], Lifeline]:
        ours, theirs = socket.socketpair()
        variables = {**self._environment(number), lifeline.VARIABLE: str(theirs.fileno())}
        variables[PATH_VARIABLE] = os.pathsep.join(map(str, sys.path))
        argument = self.service.of_process(number).to_json()
        with theirs:
            process = subprocess.Popen(  # noqa: S603 -- this very program, with the options that it was given
                [*python_command(), "-m", "buquet.process", argument],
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
        moments = [slot.start_at for slot in self._slots if slot.start_at is not None]
        moments += [slot.kill_at for slot in self._slots]
        seconds_left = max(min(moments, default=math.inf) - self.clock.monotonic(), 0.0)
        with suppress(Empty):
            self._mail.get(timeout=min(seconds_left, POLL_SECONDS))()
            while True:
                self._mail.get_nowait()()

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

    def _touch_health_file(self) -> None:
        """Give the health file the oldest modification time of the processes' own files."""
        if path := self.service.settings.get("health_file"):
            others = [health.file_of(path, slot.number) for slot in self._slots]
            health.copy_oldest_mtime(path, others)

    # --- events

    def _on_stop(self, count: int) -> None:
        """Stop all processes: gracefully, then at once, then by force."""
        self._is_stopping = True
        if count == GRACEFULLY:
            logger.info("Stopping: waiting for the processes to finish their tasks.%s", HINT)
        for slot in self._slots:
            slot.start_at = None
            if slot.process is None or slot.line is None:
                continue
            if count == GRACEFULLY:
                self._kill_after(slot, slot.grace + exits.CLEANUP_SECONDS)
                slot.line.send(lifeline.STOP)
            elif count == AT_ONCE:
                self._kill_after(slot, exits.AT_ONCE_SECONDS)
                slot.line.send(lifeline.NOW)
            else:
                slot.kill_at = self.clock.monotonic()

    def _read_messages(self, slot: Slot) -> None:
        slot.silent_polls += 1
        for word, *more in slot.line.poll() if slot.line else ():
            slot.silent_polls = 0
            if word == lifeline.GRACE:
                slot.grace = float(more[0])
                if self._is_stopping:  # it was told to stop before it could say this
                    slot.kill_at = math.inf
                    self._kill_after(slot, slot.grace + exits.CLEANUP_SECONDS)
            elif word == lifeline.ENDING:
                self._kill_after(slot, slot.grace + exits.CLEANUP_SECONDS)
            elif word == lifeline.EXIT:
                slot.announced_code = int(more[0])
                self._kill_after(slot, exits.EXIT_SECONDS)

    def _on_end(self, slot: Slot, code: int) -> None:
        self._read_messages(slot)
        if slot.line is not None:
            slot.line.close()
        slot.process = slot.line = None
        if self._is_stopping:
            self._note_exit_during_stop(slot, code)
        elif slot.announced_code != code:
            if self.service.burst:  # its tasks can be claimed once its lease has run out
                self._code = max(self._code, LEFT)
            self._start_later(slot, code)
        elif code == REPLACE:
            slot.start_at = self.clock.monotonic()
        elif code in (DONE, LEFT) and self.service.burst:
            self._code = max(self._code, code)
            logger.info("Process %d exited: nothing is due.", slot.number)
        elif self._is_fatal(code):
            self._code = code
            self._on_stop(GRACEFULLY)
        else:
            self._start_later(slot, code)

    def _note_exit_during_stop(self, slot: Slot, code: int) -> None:
        # A process that has not installed its signal handlers yet dies of the signal, with no task.
        if code not in (DONE, LEFT, REPLACE, exits.INTERRUPTED) and -code not in stopping.SIGNALS:
            logger.warning("Process %d %s.", slot.number, describe_exit(code))
            self.counters["died"] += 1
            self._code = self._code or exits.FAILED

    def _is_fatal(self, code: int) -> bool:
        """Return whether a replacement would only fail in the same way."""
        if code == exits.USAGE:
            return not self.service.reload  # a change of the source may fix it
        return code == exits.NO_STORE and self.service.burst

    def _start_later(self, slot: Slot, code: int) -> None:
        delay = slot.schedule_restart(self.clock.monotonic())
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
