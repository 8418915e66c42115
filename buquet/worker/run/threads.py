"""The threads of a run, in the groups for which a stop waits one after another."""

import math
import threading
from collections.abc import Callable
from datetime import timedelta
from enum import Enum
from itertools import count

from buquet.clock import Clock
from buquet.concurrency.threads import new_thread
from buquet.events.hooks import as_worker_thread
from buquet.worker.timer import Timer

THREAD_JOIN_STEP_SECONDS = 1.0
"""The longest single wait for threads, so that the main thread can handle signals in between."""


class Group(Enum):
    """Threads that a stop waits for together."""

    POOL = "pool"
    SWEEPS = "sweeps"
    """The sweeper, the expiry and catch-up threads, and background jobs such as scans."""
    HOOKS = "hooks"
    GUARDS = "guards"
    """The heartbeat and the watchdog."""


class Threads:
    """Starts threads and waits for them. If a thread dies, the run ends.

    All are daemons, so none of them keeps the process alive.

    Args:
        grace_ends_by: when the grace period ends at the latest, in monotonic seconds.
    """

    def __init__(self, clock: Clock, timer: Timer, grace_ends_by: float = math.inf) -> None:
        self.error: BaseException | None = None
        """Why the run must end: usually what the first dead thread raised."""
        self.lost = 0
        """How many threads were abandoned in a handler or a hook, and are still running."""
        self._clock = clock
        self._timer = timer
        self._lock = threading.Lock()
        self._numbers = {group: count(1) for group in Group}
        self._running: dict[threading.Thread, Group] = {}
        self._changed = clock.event()
        self._grace_ends_at = grace_ends_by

    def fail(self, error: BaseException) -> None:
        """End the run with an error."""
        self.error = self.error or error
        self._timer.wake()  # the poll loop ends the run

    def start(self, group: Group, run: Callable[[], None], name: str = "") -> None:
        """Start a thread.

        Raises:
            RuntimeError: if the system has no more threads.
        """

        def run_or_fail() -> None:
            try:
                with as_worker_thread():
                    run()
            except BaseException as error:  # noqa: BLE001 -- the run raises it again
                self.fail(error)
            self.forget(threading.current_thread())

        name = name or f"{group.value}-{next(self._numbers[group])}"
        thread = new_thread(run_or_fail, name=name)
        self._running[thread] = group
        try:
            thread.start()
        except RuntimeError:
            self.forget(thread)
            raise

    def start_or_call(self, group: Group, run: Callable[[], None], name: str = "") -> None:
        """Run a function in a thread of its own, or in this one if the system has no more."""
        try:
            self.start(group, run, name)
        except RuntimeError:
            run()

    def start_scan(self, scan: Callable[[], None]) -> None:
        """Run a scan in the background."""
        self.start_or_call(Group.SWEEPS, scan, "scan")

    def start_delete(self, delete: Callable[[], None]) -> None:
        """Delete old entries in the background."""
        self.start_or_call(Group.SWEEPS, delete, "delete")

    def replace_lost_thread(self, group: Group, serve: Callable[[], None]) -> None:
        """Count a thread as lost, and start another in its place.

        Raises:
            RuntimeError: if the system has no more threads.
        """
        self.start(group, serve)
        with self._lock:
            self.lost += 1

    def note_abandoned_thread_ended(self) -> None:
        """Note that an abandoned thread has returned from its handler or hook, and will end."""
        with self._lock:
            self.lost -= 1

    def begin_grace(self, grace: timedelta) -> None:
        """Start the grace period, unless it has been skipped."""
        with self._lock:
            end = self._clock.monotonic() + grace.total_seconds()
            self._grace_ends_at = min(self._grace_ends_at, end)

    def skip_grace(self) -> None:
        """End the grace period now."""
        self.begin_grace(timedelta(0))
        self._changed.set()

    def join(self, group: Group, *, at_least: float = 0.0) -> bool:
        """Wait for a group to end within the grace period, or `at_least` seconds; say if it did."""
        earliest = self._clock.monotonic() + at_least
        while group in self._running.copy().values():
            left = max(self._grace_ends_at, earliest) - self._clock.monotonic()
            if left <= 0:
                return False
            self._changed.wait(min(left, THREAD_JOIN_STEP_SECONDS))
            self._changed.clear()
        return True

    def forget(self, thread: threading.Thread) -> None:
        """Wait no longer for a thread."""
        self._running.pop(thread, None)
        self._changed.set()
