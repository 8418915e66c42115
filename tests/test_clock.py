import inspect
import logging
import subprocess
import sys
import threading
import time
from datetime import datetime, timedelta

import pytest
from attrs import define, field
from hypothesis import given
from hypothesis import strategies as st

from buquet.clock import EPOCH, StoreClock, SystemClock
from buquet.testing import FakeClock
from buquet.testing.clock import START


@define
class Server:
    """A store that answers with its `Date`, in whole seconds, as HTTP has it."""

    offset: float
    """By how much its clock is ahead of the local monotonic one."""
    local: FakeClock = field(factory=FakeClock)

    def now(self) -> datetime:
        return EPOCH + timedelta(seconds=self.local.monotonic() + self.offset)

    def answer(self, clock: StoreClock, *, there: float = 0.05, back: float = 0.05) -> None:
        sent = self.local.monotonic()
        self.local.advance(there)
        date = self.now().replace(microsecond=0)
        self.local.advance(back)
        clock.observe(date, sent, self.local.monotonic())


@pytest.mark.skipif(not hasattr(time, "CLOCK_BOOTTIME"), reason="this system has no such clock")
def test_monotonic_time_goes_on_while_the_machine_sleeps(monkeypatch: pytest.MonkeyPatch) -> None:
    shown = {time.CLOCK_BOOTTIME: 7200.0, time.CLOCK_MONOTONIC: 0.0}  # it has slept for two hours
    monkeypatch.setattr(time, "clock_gettime", shown.__getitem__)

    assert SystemClock().monotonic() == 7200


def test_on_macos_the_clock_is_read_that_goes_on_during_sleep() -> None:
    code = (
        "import runpy, sys, time; sys.platform = 'darwin'; time.CLOCK_MONOTONIC_RAW = 4\n"
        "time.clock_gettime = {4: 7200}.get\n"
        "print(runpy.run_path(sys.argv[1])['SystemClock']().monotonic())"
    )

    shown = subprocess.check_output([sys.executable, "-c", code, inspect.getfile(SystemClock)])

    assert shown.strip() == b"7200"


def test_local_time_is_used_before_the_first_response() -> None:
    local = FakeClock()
    clock = StoreClock(local)

    assert not clock.is_synced
    assert clock.now() == local.now()


def test_one_answer_tells_the_time_to_within_a_second() -> None:
    server = Server(offset=1234.5)
    clock = StoreClock(server.local)

    server.answer(clock)

    assert clock.is_synced
    assert abs(clock.now() - server.now()) <= timedelta(seconds=0.6)


def test_slow_response_does_not_put_store_clock_far_ahead() -> None:
    server = Server(offset=1234.5)
    clock = StoreClock(server.local)

    server.answer(clock, there=1, back=8)
    assert clock.now() <= server.now() + timedelta(seconds=0.75)
    assert clock.latest() >= server.now()
    server.answer(clock)

    assert abs(clock.now() - server.now()) <= timedelta(seconds=0.6)


def test_response_spanning_process_suspension_does_not_sync_clock() -> None:
    server = Server(offset=1234.5)
    clock = StoreClock(server.local)

    server.answer(clock, there=1, back=400)
    assert not clock.is_synced
    server.answer(clock)

    assert abs(clock.now() - server.now()) <= timedelta(seconds=0.6)


@pytest.mark.long
@given(
    offset=st.floats(-4000, 4000),
    trips=st.lists(
        st.tuples(st.floats(0.001, 2), st.floats(0.001, 2), st.floats(0, 3)), min_size=1, max_size=9
    ),
)
def test_clock_error_is_bounded_at_any_response_latency(
    offset: float, trips: list[tuple[float, float, float]]
) -> None:
    server = Server(offset)
    clock = StoreClock(server.local)
    width = 0.0

    for there, back, pause in trips:
        server.local.advance(pause)
        server.answer(clock, there=there, back=back)
        width = max(width, 1 + there + back)

        late = (clock.now() - server.now()).total_seconds()
        assert -width - 0.001 <= late <= min(width / 2, 0.75) + 0.001


@given(
    offset=st.floats(-4000, 4000),
    trips=st.lists(st.tuples(st.floats(0, 2), st.floats(0, 2)), min_size=1, max_size=20),
)
def test_upper_bound_is_never_before_store_time(
    offset: float, trips: list[tuple[float, float]]
) -> None:
    server = Server(offset)
    clock = StoreClock(server.local)

    for there, back in trips:
        server.answer(clock, there=there, back=back)

        assert clock.latest() >= server.now() - timedelta(microseconds=10)
        assert clock.latest() >= clock.now()


@pytest.mark.parametrize("drift", [5e-4, -5e-4])
@pytest.mark.parametrize("pause", [0.97, 61.3, 3601.0])
def test_upper_bound_is_never_before_store_time_despite_drift(drift: float, pause: float) -> None:
    server = Server(offset=12.3)
    clock = StoreClock(server.local)

    for _ in range(300):
        server.answer(clock, there=0.01, back=0.02)
        server.local.advance(pause)
        server.offset += drift * pause

        assert clock.latest() >= server.now() - timedelta(milliseconds=1)
        assert abs((clock.now() - server.now()).total_seconds()) <= 0.6 + abs(drift) * pause


def test_many_responses_narrow_clock_error_to_one_round_trip() -> None:
    server = Server(offset=-77.123)
    clock = StoreClock(server.local)

    for _ in range(40):
        server.answer(clock, there=0.01, back=0.02)
        server.local.advance(0.997)

    assert abs(clock.now() - server.now()) <= timedelta(seconds=0.03)


def test_slow_response_does_not_reduce_clock_accuracy() -> None:
    server = Server(offset=0)
    clock = StoreClock(server.local)
    for _ in range(40):
        server.answer(clock, there=0.01, back=0.01)
        server.local.advance(0.08)
    before = clock.now() - server.now()

    server.answer(clock, there=30, back=30)

    assert abs((clock.now() - server.now()) - before) <= timedelta(seconds=0.01)


@pytest.mark.parametrize("jump", [-3600, -60, 5, 3600])
def test_newest_response_wins_when_dates_contradict(jump: float) -> None:
    server = Server(offset=0)
    clock = StoreClock(server.local)
    server.answer(clock)

    server.offset += jump
    server.answer(clock)

    assert abs(clock.now() - server.now()) <= timedelta(seconds=0.6)


@given(st.lists(st.tuples(st.floats(0.001, 1), st.floats(0.001, 1), st.floats(0, 2)), max_size=9))
def test_better_bounds_never_make_the_time_go_back(
    trips: list[tuple[float, float, float]],
) -> None:
    server = Server(offset=0.3)
    clock = StoreClock(server.local)
    server.answer(clock)
    latest = clock.now()

    for there, back, pause in trips:
        server.local.advance(pause)
        server.answer(clock, there=there, back=back)

        assert clock.now() >= latest
        latest = clock.now()


def test_the_time_stands_still_until_a_store_that_went_back_a_little_has_caught_up() -> None:
    server = Server(offset=0)
    clock = StoreClock(server.local)
    server.answer(clock)
    before = clock.now()

    server.offset -= 2
    server.answer(clock)

    assert clock.now() == before
    server.local.advance(3)
    assert before < clock.now()
    assert abs(clock.now() - server.now()) <= timedelta(seconds=0.6)


@pytest.mark.parametrize(
    ("skew", "words"),
    [
        (timedelta(seconds=120), "120 seconds ahead of"),
        (timedelta(seconds=-120), "120 seconds behind"),
        (timedelta(hours=1), "3600 seconds ahead of"),
        (timedelta(hours=-1), "3600 seconds behind"),
    ],
)
def test_a_machine_whose_clock_is_off_gets_one_warning_that_names_the_offset(
    skew: timedelta, words: str, caplog: pytest.LogCaptureFixture
) -> None:
    server = Server(offset=0, local=FakeClock(START + timedelta(seconds=0.45), skew=skew))
    clock = StoreClock(server.local)

    with caplog.at_level(logging.WARNING):
        for _ in range(5):
            server.answer(clock)

    [text] = [record.getMessage() for record in caplog.records]
    assert words in text
    assert abs(clock.now() - server.now()) <= timedelta(seconds=0.6)


def test_threads_that_hear_of_an_offset_at_once_warn_of_it_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    server = Server(offset=0, local=FakeClock(skew=timedelta(hours=1)))
    clock = StoreClock(server.local)
    barrier = threading.Barrier(8)

    def observe() -> None:
        barrier.wait(30)
        clock.observe(server.now(), server.local.monotonic(), server.local.monotonic())

    threads = [threading.Thread(target=observe) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)

    assert len(caplog.records) == 1


def test_a_clock_that_is_nearly_right_gets_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    server = Server(offset=0, local=FakeClock(skew=timedelta(seconds=8)))

    server.answer(StoreClock(server.local))

    assert caplog.records == []


def test_the_wall_clock_of_this_machine_does_not_move_the_time_of_the_store() -> None:
    server = Server(offset=0)
    clock = StoreClock(server.local)
    server.answer(clock)
    before = clock.now()

    server.local.skew = timedelta(hours=1)

    assert clock.now() == before


def test_the_machines_own_clock_gives_aware_times_in_utc() -> None:
    clock = SystemClock()

    assert clock.now().utcoffset() == timedelta(0)
    assert clock.monotonic() <= clock.monotonic()
    assert not clock.event().wait(0)
    clock.sleep(0)


def test_a_signal_handler_may_set_an_event_at_any_point_of_a_wait():
    def wait(seconds, set_at_step):
        """Return the result of a wait, and the calls and returns that it has gone through."""
        event = SystemClock().event()
        steps = []

        def interrupt(frame, kind, argument):
            steps.append((kind, getattr(argument, "__name__", "")))
            if len(steps) - 1 == set_at_step:
                event.set()

        sys.setprofile(interrupt)
        try:
            return event.wait(seconds), steps
        finally:
            sys.setprofile(None)

    was_set, steps = wait(0, set_at_step=None)
    blocking_step = max(n for n, step in enumerate(steps) if step == ("c_call", "acquire"))

    assert not was_set
    assert all(wait(5, step)[0] for step in range(blocking_step + 1))
