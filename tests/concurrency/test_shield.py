"""Interruptions come, and never where they would do harm."""

import subprocess
import sys
import threading

import pytest

from buquet.concurrency.shield import Shield, shielded
from tests.support.helpers import wait_until

pytestmark = pytest.mark.usefixtures("_no_garbage_collection")


class Interrupted(BaseException):
    """What comes from outside."""


def test_an_interruption_waits_until_the_shield_is_left() -> None:
    passed: list[str] = []

    with pytest.raises(Interrupted):  # noqa: PT012 -- where it is raised is the point
        with shielded() as _:
            shielded().interrupt(Interrupted)
            passed.append("within")
        passed.append("after")

    assert passed == ["within"]


def test_nested_shields_act_as_one() -> None:
    passed: list[str] = []

    with pytest.raises(Interrupted):  # noqa: PT012 -- where it is raised is the point
        with shielded():
            with shielded():
                shielded().interrupt(Interrupted)
            passed.append("out of the inner")
        passed.append("out of both")

    assert passed == ["out of the inner"]


def test_cleared_interruption_is_not_raised() -> None:
    interrupted: list[bool] = []
    go_on = threading.Event()

    def work() -> None:
        shields.append(shielded())
        with shields[0]:
            begun.set()
            go_on.wait(30)
            shields[0].clear()
        interrupted.append(False)

    shields: list[Shield] = []
    begun = threading.Event()
    thread = threading.Thread(target=work)
    thread.start()
    assert begun.wait(30)
    shields[0].interrupt(Interrupted)
    go_on.set()
    thread.join(30)

    assert interrupted == [False]


def test_clear_without_pending_interruption_works_under_profiler() -> None:
    code = """if True:
        import cProfile
        from buquet.concurrency.shield import shielded
        cProfile.run("shielded().clear(); shielded()")
    """

    ran = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )

    assert "function calls" in ran.stdout


def test_in_flight_interruption_is_deferred_until_shield_exits() -> None:
    passed: list[str] = []
    shield = shielded()
    shield._in_flight = Interrupted  # sent, and CPython takes its time

    with pytest.raises(Interrupted):  # noqa: PT012 -- where it is raised is the point
        with shield:
            passed.append("within")
        passed.append("after")

    assert passed == ["within"]
    assert shield._in_flight is None


def test_each_thread_has_its_own_shield() -> None:
    shields: list[Shield] = [shielded()]
    thread = threading.Thread(target=lambda: shields.append(shielded()))
    thread.start()
    thread.join()

    assert shields[0] is shielded()
    assert shields[1] is not shields[0]


def test_interrupted_thread_gets_the_sent_exception_once() -> None:
    with pytest.raises(Interrupted) as caught:  # noqa: PT012 -- where it is raised is the point
        shielded().interrupt(Interrupted)
        while True:
            pass

    assert caught.type.__name__ == "Interrupted"
    with shielded():  # it has come, and does not come again
        pass


@pytest.mark.long
@pytest.mark.parametrize("rounds", [300, pytest.param(3000, marks=pytest.mark.heavy)])
def test_interruption_never_leaks_lock_acquired_inside_shield(rounds: int) -> None:
    condition = threading.Condition()  # its `with` is Python code, and can be broken off
    threads = [Interruptible(condition) for _ in range(4)]
    for thread in threads:
        thread.start()

    for _ in range(rounds):
        for thread in threads:
            thread.interrupt()
        threading.Event().wait(0.0001)
    # On a busy machine, a thread may not have had a turn yet.
    wait_until(lambda: all(each.interruptions or each.interrupt() for each in threads))
    for thread in threads:
        thread.is_told_to_end = True

    assert condition.acquire(timeout=30)
    condition.release()
    for thread in threads:
        thread.join(30)
        assert not thread.is_alive()
        assert thread.interruptions > 0


class Interruptible(threading.Thread):
    """A thread that does nothing but take a lock, within its shield."""

    def __init__(self, condition: threading.Condition) -> None:
        super().__init__(daemon=True)
        self.condition = condition
        self.interruptions = 0
        self.is_told_to_end = self.can_catch = False
        self._is_ready = threading.Event()

    def start(self) -> None:
        super().start()
        assert self._is_ready.wait(30)

    def run(self) -> None:
        self.shield = shielded()
        self._is_ready.set()
        while not self.is_told_to_end:
            try:
                self.take_the_lock()
            except Interrupted:
                self.shield.clear()
                self.interruptions += 1

    def take_the_lock(self) -> None:
        self.can_catch = True
        while not self.is_told_to_end:
            with shielded(), self.condition:
                pass
        self.shield.clear()  # the last interruption may still be on its way

    def interrupt(self) -> None:
        """Send one at a time, as the watchdog does: another could land in the `except`."""
        if self.can_catch:
            self.can_catch = False
            self.shield.interrupt(Interrupted)
