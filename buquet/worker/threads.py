"""The threads of a run: the pool, which runs handlers, and one for each service."""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from itertools import count

from buquet.clock import Clock
from buquet.worker.timer import Timer

THREAD_JOIN_STEP_SECONDS = 1.0
"""The longest single wait for the pool, so that the main thread can handle signals in between."""


class Threads:
    """Starts and stops threads. If a thread dies, the run ends.

    All are daemons, so none of them keeps the process alive.
    """

    def __init__(self, clock: Clock, timer: Timer) -> None:
        self.error: BaseException | None = None
        """Why the run must end: usually what the first dead thread raised."""
        self.lost = 0
        """How many threads were abandoned after a timeout, and are still running."""
        self._timer = timer
        self._lock = threading.Lock()
        self._numbers = count(1)
        self._pool: set[threading.Thread] = set()
        self._pool_has_ended = clock.event()
        self._scans: list[threading.Thread] = []
        self._services: list[tuple[threading.Thread, Callable[[], None]]] = []

    def fail(self, error: BaseException) -> None:
        """End the run with an error."""
        self.error = self.error or error
        self._timer.wake()  # the poll loop ends the run

    def start_service(self, name: str, run: Callable[[], None], stop: Callable[[], None]) -> None:
        """Start a thread outside the pool. `run` must return soon after a call of `stop`."""
        thread = _daemon_thread(name, partial(self._run_or_fail, run))
        thread.start()
        self._services.append((thread, stop))

    def start_scan(self, scan: Callable[[], None]) -> None:
        """Run a scan in a thread of its own, or in this one if the system has no more."""
        thread = _daemon_thread("scan", partial(self._run_or_fail, scan))
        try:
            thread.start()
        except RuntimeError:
            scan()
        else:
            self._scans = [*(each for each in self._scans if each.is_alive()), thread]

    def stop_services(self, within: float) -> None:
        """Stop all services, and wait up to `within` seconds for each thread."""
        for _, stop in self._services:
            stop()
        for thread in (*(each for each, _ in self._services), *self._scans):
            thread.join(within)

    def start_in_pool(self, serve: Callable[[], None], name: str = "") -> None:
        """Start a pool thread. It may run user code, so it gets the grace period to end.

        Raises:
            RuntimeError: if the system has no more threads.
        """

        def run() -> None:
            self._run_or_fail(serve)
            self._leave_pool(threading.current_thread())

        thread = _daemon_thread(name or f"pool-{next(self._numbers)}", run)
        with self._lock:
            self._pool.add(thread)
        try:
            thread.start()
        except RuntimeError:
            self._leave_pool(thread)
            raise

    def replace(self, thread: threading.Thread, serve: Callable[[], None]) -> None:
        """Abandon a thread of the pool, and start another in its place.

        Raises:
            RuntimeError: if the system has no more threads.
        """
        self.start_in_pool(serve)
        with self._lock:
            self.lost += 1
        self._leave_pool(thread)

    def note_abandoned_thread_ended(self) -> None:
        """Note that an abandoned thread has finished its task, and will end."""
        with self._lock:
            self.lost -= 1

    def join_pool(self, grace: timedelta) -> bool:
        """Wait for the pool to end. Return whether it did within the grace period."""
        left = grace.total_seconds()
        while self._pool and left > 0:
            if self._pool_has_ended.wait(min(left, THREAD_JOIN_STEP_SECONDS)):
                break
            left -= THREAD_JOIN_STEP_SECONDS
        return not self._pool

    def skip_grace(self) -> None:
        """Make `join_pool` return without waiting for the rest of the grace period."""
        self._pool_has_ended.set()

    def _leave_pool(self, thread: threading.Thread) -> None:
        with self._lock:
            self._pool.discard(thread)
            if not self._pool:
                self._pool_has_ended.set()

    def _run_or_fail(self, run: Callable[[], None]) -> None:
        try:
            run()
        except BaseException as error:  # noqa: BLE001 -- the run raises it again
            self.fail(error)


def _daemon_thread(name: str, run: Callable[[], None]) -> threading.Thread:
    return threading.Thread(target=run, name=f"buquet-{name}", daemon=True)
