"""A clock that moves only when a test moves it."""

import math
import threading
from datetime import UTC, datetime, timedelta

from buquet.clock import EPOCH

START = datetime(2026, 1, 1, 12, 0, tzinfo=UTC)

MAX_REAL_WAIT_SECONDS = 30.0
"""If the main thread waits on a fake clock that does not move for this many real seconds, the wait
raises `TimeoutError`, so that the test does not hang."""


class FakeClock:
    """A clock that your test controls.

    Call `advance` to move the time forward, which wakes any threads whose wait is over.

    Args:
        start: the time that the clock shows at first.
        sleeping_advances: whether `sleep` advances the clock itself, which suits single-threaded
            tests. If not, `sleep` waits until another thread has advanced the clock.
        skew: added to the wall time, to simulate a machine whose clock is wrong.
    """

    is_fake = True
    """Tells workers that a jump of this clock is no outage, so they recover dead peers
    immediately."""

    def __init__(
        self,
        start: datetime = START,
        *,
        sleeping_advances: bool = True,
        skew: timedelta = timedelta(0),
    ) -> None:
        self.skew = skew
        self._sleeping_advances = sleeping_advances
        self._seconds = (start - EPOCH).total_seconds()
        self._moved = threading.Condition()
        self._waiters: dict[int, float] = {}

    def now(self) -> datetime:
        """Return the fake wall time, plus the `skew` that simulates a wrong clock."""
        return EPOCH + timedelta(seconds=self._seconds) + self.skew

    def monotonic(self) -> float:
        """Return the monotonic time in seconds. The skew does not affect it."""
        return self._seconds

    def advance(self, span: float | timedelta = 0, **more: float) -> None:
        """Move the clock forward by seconds, by a `timedelta`, or by keywords such as `hours=1`."""
        seconds = span.total_seconds() if isinstance(span, timedelta) else span
        with self._moved:
            self._seconds += seconds + timedelta(**more).total_seconds()
            self._moved.notify_all()

    def await_waiters(self, count: int, *, within: float = 10.0) -> None:
        """Block until at least `count` threads are waiting on this clock.

        Args:
            count: the number of threads to wait for.
            within: how long to wait, in real seconds.

        Raises:
            TimeoutError: if fewer threads wait by then.
        """
        with self._moved:
            if not self._moved.wait_for(lambda: self._count_waiters() >= count, within):
                raise TimeoutError(
                    f"Only {self._count_waiters()} of {count} threads are waiting for the clock."
                )

    def _count_waiters(self) -> int:
        return sum(until > self._seconds for until in self._waiters.values())

    def event(self) -> FakeEvent:
        """Return a new event whose timeouts follow this clock."""
        return FakeEvent(self, self._moved, self._waiters)

    def sleep(self, seconds: float) -> None:
        """Advance the clock, or wait until another thread has advanced it so far."""
        if self._sleeping_advances:
            self.advance(seconds)
        else:
            self.event().wait(seconds)


class FakeEvent:
    """An event whose timeouts follow a `FakeClock`."""

    def __init__(
        self, clock: FakeClock, moved: threading.Condition, waiters: dict[int, float]
    ) -> None:
        self._clock = clock
        self._moved = moved
        self._waiters = waiters
        self._is_set = False

    def set(self) -> None:
        """Set the event and wake all threads that wait for it."""
        with self._moved:
            self._is_set = True
            self._moved.notify_all()

    def clear(self) -> None:
        """Reset the event, so that `wait` blocks again."""
        self._is_set = False

    def is_set(self) -> bool:
        """Return whether the event is set."""
        return self._is_set

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until the event is set or the clock has moved by `timeout`.

        Returns:
            Whether the event is set.

        Raises:
            TimeoutError: in the main thread, if neither happens for half a minute.
        """
        me = threading.get_ident()
        with self._moved:
            end = math.inf if timeout is None else self._clock.monotonic() + timeout
            if not self._is_set:
                self._waiters[me] = end
                self._moved.notify_all()
                try:
                    self._wait_until(end)
                finally:
                    del self._waiters[me]
        return self._is_set

    def _wait_until(self, end: float) -> None:
        is_test = threading.current_thread() is threading.main_thread()
        while not self._is_set:
            now = self._clock.monotonic()
            if not now < end:  # also if the timeout is NaN
                return
            was_woken = self._moved.wait(MAX_REAL_WAIT_SECONDS)
            if is_test and not was_woken and now == self._clock.monotonic():
                raise TimeoutError(
                    f"Waiting on a fake clock that has not moved for "
                    f"{MAX_REAL_WAIT_SECONDS:.0f} seconds. "
                    "Move it with advance(), or run the tasks first, with worker.drain()."
                )
