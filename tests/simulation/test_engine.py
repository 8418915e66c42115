"""Simulated threads are as separate as real ones, and one that is stuck is reported."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar

import pytest

from buquet.concurrency.shield import shielded
from buquet.errors import TaskTimeout
from tests.simulation.engine import Process, SimLock, SimRLock, Stuck, sleep_until
from tests.simulation.run import run_seed, simulated


def play(*targets):
    """Run functions as the threads of one process; return the failures."""
    before = set(threading.enumerate())
    with simulated() as engine:
        process = Process(engine, "process")
        fibers = [engine.start(process, each.__name__, each) for each in targets]
        engine.run(10)
    assert all(fiber.dead for fiber in fibers)
    assert set(threading.enumerate()) <= before
    return engine.failures


def wait_for_ever():
    sleep_until(1000)


def spin():
    with suppress(BaseException):
        while True:
            pass


def test_each_thread_has_its_own_context_and_shield():
    variable, seen = ContextVar("variable", default=None), []

    def look():
        seen.append((variable.get(), shielded()))
        variable.set("set")
        sleep_until(1)
        seen.append((variable.get(), shielded()))

    assert play(look, look) == []

    values, shields = zip(*seen, strict=True)
    assert values == (None, None, "set", "set")
    assert shields[:2] == shields[2:]
    assert len({*shields, shielded()}) == 3


def test_a_timeout_is_raised_in_its_own_thread():
    shields = []

    def attempt():
        shields.append(shielded())
        with pytest.raises(TaskTimeout):
            sleep_until(2)

    def watchdog():
        with shielded():
            shields[0].interrupt(TaskTimeout)
            sleep_until(1)

    assert play(attempt, watchdog) == []


@pytest.mark.parametrize("is_main", [True, False])
def test_a_thread_that_spins_is_reported(monkeypatch, is_main):
    monkeypatch.setattr("tests.simulation.engine.STUCK_AFTER", 0.05)

    with ThreadPoolExecutor() as pool:
        threads = wait_for_ever, spin
        failures = play(*threads) if is_main else pool.submit(play, *threads).result()

    assert [(type(each), "process/spin" in str(each)) for each in failures] == [(Stuck, True)]


@pytest.mark.parametrize("kind", [SimLock, SimRLock, threading.Lock])
def test_a_thread_that_needs_the_lock_of_one_that_waits_is_reported(monkeypatch, kind):
    if kind is threading.Lock:
        if threading.current_thread() is not threading.main_thread():
            pytest.skip("Only the main thread's wait for a real lock can be ended.")
        monkeypatch.setattr("tests.simulation.engine.STUCK_AFTER", 0.05)
        monkeypatch.setattr("tests.simulation.engine.LOCKED_AFTER", 10)
    lock = kind()

    def hold():
        with lock:
            sleep_until(1)

    def need():
        with lock:
            pass

    failures = play(hold, need)

    assert [(type(each), "process/need" in str(each)) for each in failures] == [(Stuck, True)]


@pytest.mark.parametrize("family", ["seed", "features", "progress"])
def test_a_run_makes_no_real_lock_or_local_that_could_outlast_a_wait(monkeypatch, family):
    makers = set()

    def spy(make):
        def made():
            makers.add(sys._getframe(1).f_globals["__name__"])
            return make()

        return made

    for name in ("Lock", "RLock", "local"):
        monkeypatch.setattr(threading, name, spy(getattr(threading, name)))

    run_seed(6, family)

    # This store is the server, whose calls take no time.
    assert {each for each in makers if each.startswith("buquet.")} == {"buquet.store.memory"}
