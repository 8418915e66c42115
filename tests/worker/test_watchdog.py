"""When the thread that enforces timeouts is woken."""

import threading

from buquet import Queue
from buquet.clock import Event, SystemClock
from buquet.store import MemoryStore
from buquet.worker.execute.watchdog import TimedAttempt, Watchdog
from buquet.worker.jobs import Claim


class WakeCountingClock(SystemClock):
    """The machine's clock. It counts how often its events wake somebody."""

    wakes = 0

    def event(self) -> Event:
        clock = self

        class CountingEvent(threading.Event):
            def set(self) -> None:
                clock.wakes += 1
                super().set()

        return CountingEvent()


def timed_attempt() -> TimedAttempt:
    queue = Queue(MemoryStore())
    return TimedAttempt(Claim(queue.submit("job"), claimed_at=0.0))


def test_short_attempts_wake_the_watchdog_once_and_not_each_time() -> None:
    clock = WakeCountingClock()
    watchdog = Watchdog(clock, on_abandoned=lambda attempt: None)

    for _ in range(100):
        attempt = timed_attempt()
        watchdog.arm(attempt, seconds=60)
        watchdog.disarm(attempt)

    assert clock.wakes == 1


def test_a_shorter_timeout_wakes_the_watchdog_at_once() -> None:
    clock = WakeCountingClock()
    watchdog = Watchdog(clock, on_abandoned=lambda attempt: None)
    watchdog.arm(timed_attempt(), seconds=60)

    watchdog.arm(timed_attempt(), seconds=30)

    assert clock.wakes == 2


def test_the_watchdog_ends_though_it_is_stopped_as_it_wakes() -> None:
    class StoppingClock(SystemClock):
        def event(self) -> Event:
            class StoppingEvent(threading.Event):
                def clear(self) -> None:
                    watchdog.stop()
                    super().clear()

            return StoppingEvent()

    watchdog = Watchdog(StoppingClock(), on_abandoned=lambda attempt: None)
    watchdog.arm(timed_attempt(), seconds=60)
    thread = threading.Thread(target=watchdog.run, args=[bool], daemon=True)

    thread.start()
    thread.join(30)

    assert not thread.is_alive()
