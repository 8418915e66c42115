"""However strange the dates that a store sends: its time is bounded, and does not go back."""

from datetime import datetime, timedelta

from attrs import frozen
from hypothesis import strategies as st

from buquet.clock import CLOCK_RESET_THRESHOLD, EPOCH, StoreClock
from buquet.testing import FakeClock
from tests.fuzz.effort import for_examples

SPANS = st.floats(0, 3) | st.sampled_from([0.0, 0.001, 60.0, 3600.0])
TICK = timedelta(microseconds=2)
"""What rounding to microseconds may make of a time."""


@frozen
class Answer:
    """One answer of a store, and what comes before it."""

    pause: float
    """How long nothing is asked."""
    there: float
    back: float
    """How long the question and the answer take."""
    jump: float
    """By how much the store's clock has been set anew, or is another server's."""


ANSWERS = st.builds(
    Answer,
    pause=SPANS,
    there=SPANS,
    back=SPANS,
    jump=st.just(0.0) | st.sampled_from([-3600.0, -5.1, -4.9, -1.0, 1.0, 5.1, 86400.0])
    | st.floats(-1e6, 1e6),
)  # fmt: skip
OFFSETS = st.floats(-1e6, 1e6)


class Watched:
    """A store's clock, the clock made of its answers, and what that has shown."""

    def __init__(self, offset: float) -> None:
        self.local = FakeClock()
        self.clock = StoreClock(self.local)
        self.offset = offset

    def true_now(self) -> datetime:
        return EPOCH + timedelta(seconds=self.local.monotonic() + self.offset)

    def take(self, answer: Answer) -> float:
        """Let it answer; return how long that took."""
        self.local.advance(answer.pause)
        self.offset += answer.jump
        sent = self.local.monotonic()
        self.local.advance(answer.there)
        date = self.true_now().replace(microsecond=0)
        self.local.advance(answer.back)
        self.clock.observe(date, sent, self.local.monotonic())
        return self.local.monotonic() - sent


@for_examples(80, OFFSETS, st.lists(ANSWERS, min_size=1, max_size=12))
def test_store_time_goes_backwards_only_beyond_reset_threshold(
    offset: float, answers: list[Answer]
) -> None:
    watched = Watched(offset)
    last = None

    for answer in answers:
        watched.take(answer)
        now = watched.clock.now()
        if last is not None and now < last:
            assert last - now > CLOCK_RESET_THRESHOLD
        assert watched.clock.latest() >= now
        last = now


@for_examples(80, OFFSETS, st.lists(ANSWERS, min_size=1, max_size=12))
def test_store_time_is_within_bounds_of_last_response_or_unchanged(
    offset: float, answers: list[Answer]
) -> None:
    watched = Watched(offset)
    shown = EPOCH

    for answer in answers:
        took = watched.take(answer)
        now, true = watched.clock.now(), watched.true_now()
        # The store's clock had come to its Date when it answered, and had not got a second further.
        low, high = -timedelta(seconds=1 + took) - TICK, timedelta(seconds=1 + took) + TICK
        assert low <= now - true <= high or now == shown
        assert now <= max(true + high, shown)
        shown = now


@for_examples(80, OFFSETS, st.lists(ANSWERS, min_size=1, max_size=12))
def test_upper_bound_is_not_before_time_of_last_responding_server(
    offset: float, answers: list[Answer]
) -> None:
    watched = Watched(offset)

    for number, answer in enumerate(answers):
        watched.take(answer)
        # A jump within the bounds is not seen: then it is what the bounds allow.
        if number == 0 or abs(answer.jump) > 3600 * 3:
            assert watched.clock.latest() >= watched.true_now() - TICK


@for_examples(40, OFFSETS, st.lists(ANSWERS, min_size=1, max_size=12), st.lists(SPANS, max_size=5))
def test_store_time_follows_local_clock_between_responses(
    offset: float, answers: list[Answer], pauses: list[float]
) -> None:
    watched = Watched(offset)
    for answer in answers:
        watched.take(answer)
    begin = watched.clock.now()

    for pause in pauses:
        before = watched.clock.now()
        watched.local.advance(pause)
        assert watched.clock.now() >= before

    assert watched.clock.now() - begin <= timedelta(seconds=sum(pauses)) + TICK * 3
