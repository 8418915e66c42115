"""A store that responds with 503 may have stored the write all the same."""

import pickle

import pytest

from buquet import Queue, StoreUnavailable, SubmitManyError, SubmitUnclear
from tests.support.stub import Stub, error, listing, pairs, written

BUSY = [error(503, "SlowDown"), error(503, "ServiceUnavailable"), error(503, "SlowDownWrite")]


class Bucket(Stub):
    """Gives its answers to writes of tasks, and is empty otherwise."""

    def choose(self, request):
        if request.method == "PUT":
            return super().choose(request) if request.body.getvalue() else written()
        return listing() if "list-type" in request.url else error(404, "NoSuchKey")


@pytest.mark.parametrize("limit", [None, 2])
@pytest.mark.parametrize(("way", "busy"), pairs(["single", "coalesced", "unique"], BUSY, "single"))
def test_a_submit_that_ends_in_503_is_unclear_and_still_unavailable(way, busy, limit):
    queue = Queue(Bucket(busy).store(give_up_after=limit), coalesce=way == "coalesced")

    with pytest.raises(SubmitUnclear) as caught:
        queue.submit("job", **({"unique": "key"} if way == "unique" else {}))

    assert len(caught.value.task_ids) == 1
    assert isinstance(caught.value, StoreUnavailable)
    assert pickle.loads(pickle.dumps(caught.value)).task_ids == caught.value.task_ids


def test_error_carries_the_store_error_code():
    with pytest.raises(StoreUnavailable) as caught:
        Queue(Bucket(BUSY[0]).store()).submit("job")

    assert caught.value.code == "SlowDown"


def test_submit_many_names_the_tasks_that_may_be_stored():
    with pytest.raises(SubmitManyError) as caught:
        Queue(Bucket(BUSY[0]).store()).submit_many([("job", 1), ("job", 2)])

    assert len(caught.value.unclear) == 2


@pytest.mark.parametrize("first", [BUSY[0], error(500, "InternalError")])
@pytest.mark.parametrize("status", [400, 403, 405, 429, 501, 507])
def test_submit_stays_unclear_if_retry_is_refused(first, status):
    with pytest.raises(SubmitUnclear):
        Queue(Bucket(first, error(status, str(status))).store()).submit("job")


def test_a_submit_that_only_meets_429_is_not_stored():
    with pytest.raises(StoreUnavailable) as caught:
        Queue(Bucket(error(429, "TooManyRequests")).store()).submit("job")

    assert not isinstance(caught.value, SubmitUnclear)


def test_a_submit_that_timed_out_is_not_taken_for_one_that_can_be_repeated():
    with pytest.raises(SubmitUnclear) as caught:
        Queue(Bucket(error(504, "GatewayTimeout"), BUSY[0]).store()).submit("job")

    assert not isinstance(caught.value, StoreUnavailable)
