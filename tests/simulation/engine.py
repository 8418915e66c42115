"""Simulated time, and processes whose threads run one at a time, in an order that a plan decides.

Each thread of a simulated process is a greenlet. It goes on until it waits (for an answer of the
store, an event, a time), and then the engine takes the next thing from its queue. So the real code
runs, and the same plan gives the same run.

Codes such as G4 refer to the numbered guarantees in docs/guarantees.md.
"""

import ctypes
import heapq
import itertools
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from time import monotonic, process_time
from typing import Any, NoReturn

from attrs import define
from greenlet import getcurrent, greenlet

from buquet.testing import Crash

START = datetime(2026, 1, 1, 12, 0, tzinfo=UTC)
STUCK_AFTER = 4.0
"""Seconds of CPU after which a thread is reported that neither waits nor ends."""
LOCKED_AFTER = 30
"""After how many times as many real seconds it is reported in any case: it waits for a real lock.
One that has only computed little may be waiting for its turn on a busy machine."""

current: Callable[[], Fiber] = getcurrent
"""Returns the simulated thread that runs."""


class Stuck(Exception):
    """A thread neither waits nor ends."""


class _BrokenOff(Crash):
    """Ends a thread that is stuck, and reports it, whoever catches this."""

    def __init__(self) -> None:
        if isinstance(fiber := current(), Fiber):
            text = f"G2: {fiber.name} goes round without end, or waits for a real lock"
            fiber.engine.failures.append(Stuck(text))
            fiber.process.die()


@lru_cache(maxsize=16)  # a thread asks many times in each turn
def _moment(seconds: float) -> datetime:
    return START + timedelta(seconds=seconds)


class Engine:
    """The queue of what happens when."""

    def __init__(self) -> None:
        self.time = 0.0
        """Seconds since the start, by the store's clock."""
        self.failures: list[BaseException] = []
        """What ended a thread that nothing should have ended."""
        self.turn: int | None = None
        """The number of the turn that a thread is taking."""
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()
        self._turns = itertools.count()
        self._fibers: dict[Fiber, None] = {}

    def now(self) -> datetime:
        """Return the store's time."""
        return _moment(self.time)

    def at(self, time: float, act: Callable[[], None]) -> None:
        """Have something happen at a time, or as soon as possible."""
        heapq.heappush(self._queue, (max(time, self.time), next(self._numbers), act))

    def run(self, until: float) -> None:
        """Let everything happen up to a time."""
        while self._queue and self._queue[0][0] <= until and not self.failures:
            self.time, _, act = heapq.heappop(self._queue)
            act()
        self.time = max(self.time, until)

    def end(self) -> None:
        """Have every thread end.

        Raises:
            Stuck: if one had to be broken off.
        """
        known = len(self.failures)
        for fiber in list(self._fibers):
            fiber.process.die()
            self.hand_over(fiber)
        for failure in self.failures[known:]:
            if isinstance(failure, Stuck):
                raise failure

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Break off threads that are stuck, and have every thread end afterwards."""
        is_over = threading.Event()
        with ExitStack() as stack:
            # Only a signal ends the wait for a real lock, and only in the main thread.
            is_main = threading.current_thread() is threading.main_thread()
            if may_signal := is_main and hasattr(signal, "pthread_kill"):
                before = signal.signal(signal.SIGVTALRM, lambda *_: None)
                stack.callback(signal.signal, signal.SIGVTALRM, before)
            watcher = threading.Thread(
                target=self._watch, args=(threading.get_ident(), is_over, may_signal), daemon=True
            )
            watcher.start()
            stack.callback(watcher.join)
            stack.callback(is_over.set)
            stack.callback(self.end)
            yield

    def _watch(self, thread: int, is_over: threading.Event, may_signal: bool) -> None:
        turn, computed, begun = None, 0.0, 0.0
        while not is_over.wait(STUCK_AFTER / 8):
            if turn is None or turn != self.turn:
                turn, computed, begun = self.turn, process_time(), monotonic()
            elif max(process_time() - computed, (monotonic() - begun) / LOCKED_AFTER) > STUCK_AFTER:
                turn, error = None, ctypes.py_object(_BrokenOff)
                ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), error)
                if may_signal:
                    signal.pthread_kill(thread, signal.SIGVTALRM)

    # --- used by threads

    def start(self, process: Process, name: str, target: Callable[[], None]) -> Fiber:
        """Make a new thread of a process; it begins when the running one waits."""
        fiber = Fiber(self, process, name, target)
        self._fibers[fiber] = None
        self.at(self.time, fiber.resume)
        return fiber

    def fibers_of(self, process: Process) -> list[Fiber]:
        """Return the threads of a process that have not ended."""
        return [each for each in self._fibers if each.process is process and not each.is_over]

    def hand_over(self, fiber: Fiber) -> None:
        """Let a thread run until it waits or ends."""
        if fiber in self._fibers:
            self.turn, fiber.parent = next(self._turns), getcurrent()
            fiber.switch()
            self.turn = None
            if fiber.is_over:
                del self._fibers[fiber]


@define(eq=False)
class Process:
    """What dies, and is paused, as one."""

    engine: Engine
    name: str
    offset: float = 0.0
    """Seconds that its wall clock is ahead of the store's."""
    drift: float = 0.0
    """Seconds that its clocks gain in a second."""
    booted_at: float = 0.0
    """The time at which its monotonic clock showed zero."""
    is_dead: bool = False
    paused_until: float = 0.0
    pauses: tuple[tuple[float, float], ...] = ()
    """When each pause began, and how many seconds it lasted."""
    skipped_hook_calls: int = 0
    machine: dict | None = None
    """The lock files of its machine, by worker id; None if it has no temporary directory."""

    def die(self) -> None:
        """Die: each of its threads ends where it waits."""
        self.is_dead = True

    def check_alive(self) -> None:
        """Raise `Crash` if it has died. Otherwise, its threads could write while they unwind."""
        if self.is_dead:
            raise Crash

    def pause(self, seconds: float) -> None:
        """Stop running for a while, as with SIGSTOP."""
        self.pauses += ((self.engine.time, seconds),)
        self.paused_until = max(self.paused_until, self.engine.time + seconds)

    def local(self, time: float) -> float:
        """Return what its monotonic clock shows at a time."""
        return time * (1 + self.drift)


class Fiber(greenlet):
    """A thread of a simulated process. Like any greenlet, it has its own context variables."""

    def __init__(
        self, engine: Engine, process: Process, name: str, target: Callable[[], None]
    ) -> None:
        super().__init__(self._live)
        self.engine = engine
        self.process = process
        self.name = f"{process.name}/{name}"
        self.is_over = False
        self.thread: SimThread | None = None
        """The object by which the code under test knows it, if that code has started it."""
        self._interruption: type[BaseException] | None = None
        self._over = SimCondition()
        self._target = target
        self._wait_number = 0

    def resume(self) -> None:
        """Let it go on, once its process is not paused."""
        process = self.process
        if process.paused_until > self.engine.time and not process.is_dead:
            self.engine.at(process.paused_until, self.resume)
        else:
            self.engine.hand_over(self)

    def interrupt(self, error: type[BaseException] | None) -> None:
        """Have it raise an exception when it goes on; None revokes that."""
        self._interruption = error

    def wait(self, until: float | None) -> Callable[[], None]:
        """Return what wakes it from the wait that comes next; a time does so by itself."""
        self._wait_number += 1
        number = self._wait_number

        def wake() -> None:
            if self._wait_number == number:
                self._wait_number += 1  # once
                self.resume()

        if until is not None:
            self.engine.at(until, wake)
        return wake

    def rest(self) -> None:
        """Let others run until it is woken.

        Raises:
            Crash: if its process has died.
        """
        if not self.process.is_dead:
            self.parent.switch()
        if self.process.is_dead:
            raise Crash
        if error := self._interruption:
            self._interruption = None
            raise error

    def join(self, timeout: float | None = None) -> None:
        """Wait in another thread until it has ended, or for so many seconds."""
        if not self.is_over:
            self._over.wait(timeout)

    def _live(self) -> None:
        try:
            if not self.process.is_dead:
                self._target()
        except Crash:
            pass
        except BaseException as error:  # noqa: BLE001 -- the engine reports it
            self.engine.failures.append(error)
        self.is_over = True
        self._over.notify_all()


def sleep_until(time: float) -> None:
    """Let the running thread wait until a time (store's seconds)."""
    fiber = current()
    fiber.wait(time)
    fiber.rest()


class SimLock:
    """A `threading.Lock`. Nobody may need it while its holder waits, for the store or for time."""

    def __init__(self) -> None:
        self._holder: Fiber | None = None

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._holder is None:
            self._holder = current()
            return True
        return blocking and _block()

    def release(self, *_: object) -> None:
        self._holder = None

    __enter__, __exit__ = acquire, release


class SimRLock:
    """A `threading.RLock`. A real one would take all simulated threads for its holder."""

    def __init__(self) -> None:
        self._holder: Fiber | None = None
        self._depth = 0

    def __enter__(self) -> None:
        if not self._depth:
            self._holder = current()
        elif self._holder is not current():
            _block()
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1


def _block() -> NoReturn:
    raise Crash if current().process.is_dead else _BrokenOff


class SimLocal:
    """A `threading.local`."""

    def __getattribute__(self, name: str) -> Any:
        return getattr(current(), f"local {name}")

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(current(), f"local {name}", value)


class SimCondition:
    """A `threading.Condition` of a process whose threads run one at a time: its lock is free."""

    def __init__(self, lock: object = None) -> None:
        self._wakes: list[Callable[[], None]] = []

    def __enter__(self) -> SimCondition:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def wait(self, timeout: float | None = None) -> None:
        fiber = current()
        wake = fiber.wait(None if timeout is None else fiber.engine.time + timeout)
        self._wakes.append(wake)
        fiber.rest()
        if wake in self._wakes:  # its time was up
            self._wakes.remove(wake)

    def notify_all(self) -> None:
        self.notify(len(self._wakes))

    def notify(self, n: int = 1) -> None:
        wakes, self._wakes = self._wakes[:n], self._wakes[n:]
        if isinstance(fiber := current(), Fiber):
            for wake in wakes:
                fiber.engine.at(fiber.engine.time, wake)


class SimEvent:
    """An event of the simulated world."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._is_set = False
        self._changed = SimCondition()

    def set(self) -> None:
        self._is_set = True
        self._changed.notify_all()

    def clear(self) -> None:
        self._is_set = False

    def is_set(self) -> bool:
        return self._is_set

    def wait(self, timeout: float | None = None) -> bool:
        engine = self._process.engine
        span = None if timeout is None else timeout / (1 + self._process.drift)
        end = None if span is None else engine.time + span
        while not self._is_set and (end is None or engine.time < end):
            self._changed.wait(None if end is None else end - engine.time)
        return self._is_set


class SimTurnLock:
    """The lock of `taking_turns`, whose holder may wait for the store."""

    def __init__(self) -> None:
        self._released: SimEvent | None = None

    def __enter__(self) -> None:
        while self._released:
            self._released.wait()
        self._released = SimEvent(getattr(current(), "process", None))

    def __exit__(self, *_: object) -> None:
        released, self._released = self._released, None
        released.set()


class SimClock:
    """The local clock of a process."""

    def __init__(self, process: Process) -> None:
        self._process = process

    def now(self) -> datetime:
        return _moment(self._process.local(self._process.engine.time) + self._process.offset)

    def monotonic(self) -> float:
        return self._process.local(self._process.engine.time - self._process.booted_at)

    def event(self) -> SimEvent:
        return SimEvent(self._process)

    def sleep(self, seconds: float) -> None:
        sleep_until(self._process.engine.time + seconds / (1 + self._process.drift))


class SimThread:
    """What `threading.Thread` is to the code under test."""

    def __init__(
        self, *, target: Callable[[], None], name: str, daemon: bool, context: object = None
    ) -> None:
        self._target = target
        self._name = name
        self._fiber: Fiber | None = None

    def start(self) -> None:
        parent = current()
        if not isinstance(parent, Fiber):  # a test that acts between two turns: it can't wait
            self._target()
            return
        self._fiber = parent.engine.start(parent.process, self._name, self._target)
        self._fiber.thread = self

    def join(self, timeout: float | None = None) -> None:
        if self._fiber is not None:
            self._fiber.join(timeout)

    def is_alive(self) -> bool:
        return self._fiber is not None and not self._fiber.is_over


class SimThreading:
    """What the module `threading` is to the code under test."""

    Thread, Condition, Lock, RLock = SimThread, SimCondition, SimLock, SimRLock
    main_thread = threading.main_thread

    @staticmethod
    def current_thread() -> SimThread | None:
        return getattr(current(), "thread", None)  # None: the first thread of a process


class SimFuture:
    """What `concurrent.futures.Future` is to the code under test."""

    __class_getitem__ = classmethod(lambda cls, _: cls)

    def __init__(self) -> None:
        self._changed = SimCondition()
        self._outcome: tuple[Any, BaseException | None] | None = None

    def set_running_or_notify_cancel(self) -> bool:
        return True

    def cancel(self) -> bool:
        return False  # it has a thread at once, so it has begun

    def set_result(self, result: Any, error: BaseException | None = None) -> None:
        self._outcome = result, error
        self._changed.notify_all()

    def set_exception(self, error: BaseException) -> None:
        self.set_result(None, error)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        if self._outcome is None:
            self._changed.wait(timeout)
        if self._outcome is None:
            raise TimeoutError
        return self._outcome[1]

    def result(self, timeout: float | None = None) -> Any:
        if error := self.exception(timeout):
            raise error
        return self._outcome[0]
