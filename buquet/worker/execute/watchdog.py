"""Ends attempts that run too long: interrupts their thread, and abandons it if that fails.

Python can't stop a thread. It can raise an exception in a thread that is running Python code; one
that waits in a system call gets it when the call returns. So an abandoned thread may still be
running. Its result is dropped, and another thread takes its place.

A hook is never interrupted, but its thread is abandoned in the same way.
"""

import logging
import math
import threading
from collections.abc import Callable

from attrs import define, field

from buquet.clock import Clock
from buquet.concurrency.fork import renew_lock_after_fork
from buquet.concurrency.shield import Shield, shielded
from buquet.errors import TaskTimeout
from buquet.worker.execute.tracebacks import traceback_to
from buquet.worker.jobs import Claim

logger = logging.getLogger(__name__)

REPLACE_THREAD_RETRY_SECONDS = 1.0
"""The delay before retrying to replace a thread, if the system could not start one."""

HOOK_CHECK_SECONDS = 1.0
"""How often the watchdog looks for hooks that hang, or that no thread is free to call."""

GRACE_BEFORE_ABANDON_SECONDS = 5.0
"""How long a thread has to react to its `TaskTimeout`."""


@define(eq=False, kw_only=True)
class TimedCall:
    """A call of user code, by the thread that makes this object, whose time is limited."""

    shield: Shield = field(factory=shielded)
    deadline: float = math.inf
    """The monotonic time at which to interrupt the call or, once interrupted, to abandon it."""
    is_interrupted: bool = False
    is_abandoned: bool = False
    is_over: bool = False
    """Whether the call has returned."""

    def stuck_error(self) -> TimeoutError:
        """Return an error whose traceback shows where the thread is now."""
        frame = self.shield.current_frame()
        return TimeoutError("the thread is stuck here").with_traceback(traceback_to(frame))


@define(eq=False)
class TimedAttempt(TimedCall):
    """An attempt whose time is limited."""

    claim: Claim
    thread: threading.Thread = field(factory=threading.current_thread)

    def __str__(self) -> str:
        return f"task {self.claim.task.id}"


class Watchdog:
    """Interrupts overdue calls, and calls `on_abandoned` for any that do not react."""

    def __init__(self, clock: Clock, on_abandoned: Callable[[TimedCall], None]) -> None:
        self._clock = clock
        self._on_abandoned = on_abandoned
        self._lock = threading.Lock()
        renew_lock_after_fork(self)
        self._calls: set[TimedCall] = set()
        self._wake_up = clock.event()
        self._next_check = math.inf
        self._is_stopped = False

    def arm(self, call: TimedCall, seconds: float) -> None:
        """Start to watch a call of the calling thread.

        Raises:
            TaskTimeout: if the time is up before the call has started.
        """
        with call.shield:
            call.deadline = self._clock.monotonic() + seconds
            with self._lock:
                self._calls.add(call)
                is_sooner = call.deadline < self._next_check
                self._next_check = min(call.deadline, self._next_check)
            if is_sooner:
                self._wake_up.set()

    def disarm(self, call: TimedCall) -> None:
        """Stop watching the call of the calling thread, and revoke a pending `TaskTimeout`.

        Raises:
            TaskTimeout: if it arrives at the last moment. Then call this again.
        """
        with call.shield, self._lock:
            self._calls.discard(call)
            call.is_over = True
        call.shield.clear()

    def run(self, check_hooks: Callable[[], None]) -> None:
        """Watch until `stop` is called, and call `check_hooks` regularly."""
        while not self._is_stopped:
            check_hooks()
            self._wake_up.wait(min(self._enforce_timeouts(), HOOK_CHECK_SECONDS))
            self._wake_up.clear()

    def stop(self) -> None:
        """Make `run` return."""
        self._is_stopped = True
        self._wake_up.set()

    def _enforce_timeouts(self) -> float:
        """Interrupt or abandon overdue calls. Return how many seconds to wait for the next."""
        now = self._clock.monotonic()
        abandoned = []
        with self._lock:
            for call in [each for each in self._calls if each.deadline <= now]:
                if call.is_interrupted:
                    call.is_abandoned = True
                    self._calls.discard(call)
                    abandoned.append(call)
                else:
                    call.is_interrupted = True
                    call.deadline = now + GRACE_BEFORE_ABANDON_SECONDS
                    call.shield.interrupt(TaskTimeout)
        for call in abandoned:
            self._abandon(call, now)
        with self._lock:
            # Keep a planned check even if its call has returned. Later calls have later deadlines,
            # so `arm` usually doesn't need to wake this thread.
            if self._next_check <= now:
                self._next_check = min((each.deadline for each in self._calls), default=math.inf)
            return max(self._next_check - now, 0)

    def _abandon(self, call: TimedCall, now: float) -> None:
        try:
            self._on_abandoned(call)
        except RuntimeError:
            logger.exception("The thread that is stuck with %s can't be replaced yet.", call)
            with self._lock:
                # If the call has returned meanwhile, its thread may have seen `is_abandoned` and
                # exited, so the flag must stay set. Otherwise, the thread can carry on.
                call.is_abandoned = call.is_over
                call.deadline = now + REPLACE_THREAD_RETRY_SECONDS
                self._calls.add(call)
