"""A machine sleeps, or its VM is paused: the wall clock goes on, and the monotonic one does not."""

from datetime import timedelta
from email.utils import format_datetime

import pytest
from botocore.exceptions import EndpointConnectionError

from buquet import Queue, StoreUnavailable, SubmitManyError
from buquet.testing import FakeClock
from tests.support.stub import ENDPOINT, Answer, Stub, error

HOUR = timedelta(hours=1)


class Bucket(Stub):
    """An empty bucket with a clock of its own."""

    def __init__(self):
        super().__init__()
        self.true, self.is_down, self.sleeps_before_reading = FakeClock(), False, False

    def sleep(self, span):
        self.true.advance(span)
        self.clock.skew += span

    def choose(self, request):
        self.clock.advance(0.01)
        if self.is_down:
            return EndpointConnectionError(endpoint_url=ENDPOINT)
        date = format_datetime(self.true.now(), usegmt=True)
        if self.sleeps_before_reading:
            self.sleeps_before_reading = False
            self.sleep(2 * HOUR)
        if request.method == "PUT":
            return Answer(200, b"", {"ETag": '"1"', "Date": date})
        return error(404, "NoSuchKey", Date=date)

    def agrees_with(self, moment):
        return abs(moment - self.true.now()) < timedelta(seconds=15)


SUBMITS = {
    "single": lambda queue: queue.submit("job", ttl=HOUR),
    "many": lambda queue: queue.submit_many([("job", 1)], ttl=HOUR)[0],
    "unique": lambda queue: queue.submit("job", ttl=HOUR, unique="key"),
}


@pytest.mark.parametrize("coalesce", [False, True])
@pytest.mark.parametrize("submit", SUBMITS.values(), ids=SUBMITS)
@pytest.mark.parametrize("offline", [0, 2])
def test_a_task_submitted_after_a_sleep_has_its_whole_ttl(submit, coalesce, offline):
    bucket = Bucket()
    queue = Queue(bucket.store(), coalesce=coalesce)
    queue.now()
    bucket.sleep(2 * HOUR)
    bucket.is_down = True
    for _ in range(offline):
        with pytest.raises((StoreUnavailable, SubmitManyError)):
            submit(queue)
    assert "PutObject" not in bucket.operations
    bucket.is_down = False

    assert bucket.agrees_with(submit(queue).expires_at - HOUR)


@pytest.mark.parametrize("step", [HOUR, -HOUR])
def test_a_wall_clock_that_is_set_costs_one_request_and_changes_nothing(step):
    bucket = Bucket()
    store = bucket.store()
    store.now()

    bucket.clock.skew += step

    assert bucket.agrees_with(store.now())
    assert bucket.agrees_with(store.latest())
    assert len(bucket.requests) == 2


def test_a_response_from_before_the_sleep_does_not_tell_the_time():
    bucket = Bucket()
    store = bucket.store()
    store.now()
    bucket.sleeps_before_reading = True

    store.get("key")

    assert bucket.agrees_with(store.now())


def test_a_worker_that_wakes_up_offline_can_read_the_time_and_waits_only_once():
    bucket = Bucket()
    store = bucket.store()
    store.now()
    bucket.sleep(2 * HOUR)
    bucket.is_down = True

    store.now()
    sent = len(bucket.requests)
    store.latest()

    assert len(bucket.requests) == sent > 1
    bucket.is_down = False
    store.get("key")
    assert bucket.agrees_with(store.now())
