"""Slow claims limit the requests that start no task, and fast requests lift the limit."""

import pytest

from buquet.worker.scheduler.load import Load
from buquet.worker.scheduler.remote.congestion import Congestion

FAST = [0.05] * 10
SLOW = [2.0] * 4


@pytest.fixture
def load():
    return Load(threads=8, now=1000)


def after_claims(load, durations):
    congestion = Congestion(load)
    congestion.note_late_batches([load.now] * 100)
    for seconds in durations:
        congestion.note_claim(seconds)
    return congestion


@pytest.mark.parametrize(
    ("durations", "window"),
    [
        pytest.param(FAST + SLOW, 1, id="slowdown"),
        pytest.param(FAST + [5] * 3, None, id="a few stalls"),
        pytest.param([0.005] * 10 + [0.3] * 10, None, id="slower but still fast"),
        pytest.param([1.5] * 20, None, id="distant store"),
        pytest.param([4] * 7, 1, id="overloaded from the start"),
    ],
)
def test_congestion_window_follows_claim_latency(load, durations, window):
    assert after_claims(load, durations).window() == window


def test_window_doubles_while_expiries_are_fast(load):
    congestion = after_claims(load, FAST + SLOW)

    windows = []
    for _ in range(5):
        congestion.note_expiries([0.05] * congestion.window())
        windows.append(congestion.window())

    assert windows == [2, 4, 8, 16, None]
    assert congestion.expiry_pause == 0


@pytest.mark.parametrize(("seconds_later", "window", "pause"), [(0, 1, 3), (5, 1, 0), (60, 2, 0)])
def test_slow_expiry_yields_only_to_recent_slow_claims(load, seconds_later, window, pause):
    congestion = after_claims(load, FAST + SLOW)

    load.now += seconds_later
    congestion.note_expiries([2])

    assert (congestion.window(), congestion.expiry_pause) == (window, pause)


@pytest.mark.parametrize(
    ("count", "seconds_later", "window", "pause"),
    [
        pytest.param(31, 2, None, 0, id="a trickle"),
        pytest.param(200, 0, None, 0, id="many that have just become late"),
        pytest.param(32, 2, 1, 3, id="behind"),
    ],
)
def test_expiry_is_limited_only_once_it_is_behind(load, count, seconds_later, window, pause):
    congestion = after_claims(load, FAST + SLOW)

    congestion.note_late_batches([load.now + 1] * count)
    load.now += seconds_later
    congestion.note_expiries([2])

    assert (congestion.expiry_window(), congestion.expiry_pause) == (window, pause)


@pytest.mark.parametrize(("seconds", "threshold"), [(170, 0.5), (190, 2.4)])
def test_baseline_is_the_best_latency_of_the_last_three_minutes(load, seconds, threshold):
    congestion = after_claims(load, FAST)

    for duration in [0.6] * 30 + [0.7] * (seconds - 30):
        load.now += 1
        congestion.note_claim(duration)

    assert congestion.slow_seconds() == threshold


def test_single_stall_of_all_threads_causes_no_warning(load):
    assert after_claims(load, FAST + [20] * 8).take_warning() is None
