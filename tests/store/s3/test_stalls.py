"""A request that stalls is sent again early, and few clients and connections are enough."""

import pytest
from botocore.exceptions import ReadTimeoutError

from buquet import Queue, StoreUnavailable
from tests.support.stub import ENDPOINT, Answer, Stub, error, listing, pairs, written


class Stalling(Stub):
    """An empty bucket that takes `seconds` to respond, and never responds to those in `stalls`."""

    def __init__(self):
        super().__init__()
        self.seconds, self.stalls, self.timeouts, self.configs = 0.0, [], [], set()

    def note_client(self, context, **_):
        self.configs.add(context["client_config"])
        self.timeouts.append(context["client_config"].read_timeout)

    def choose(self, request):
        seconds, timeout = self.seconds, self.timeouts[-1]
        if self.stalls and self.stalls[0] in f"{request.method} {request.url}":
            seconds = 1000 * bool(self.stalls.pop(0))
        self.clock.advance(min(seconds, timeout))
        if seconds > timeout:
            return ReadTimeoutError(endpoint_url=ENDPOINT)
        if request.method in ("PUT", "DELETE"):
            return written() if request.method == "PUT" else Answer(204)
        return listing() if "list-type" in request.url else error(404, "NoSuchKey")

    def seconds_of(self, act):
        begun = self.clock.monotonic()
        act()
        return self.clock.monotonic() - begun


@pytest.fixture
def stub():
    stub = Stalling()
    stub.session.events.register("before-call.s3", stub.note_client)
    yield stub
    stub.session.events.unregister("before-call.s3", stub.note_client)


ACTS = {
    "submit": ("PUT", lambda queue: queue.submit("job")),
    "the time": ("GET", lambda queue: queue.submit("job")),
    "large input": ("payloads/", lambda queue: queue.submit("job", "x" * 70_000)),
    "conditional write": (f"PUT {ENDPOINT}/bucket/tasks", lambda q: q.submit("job", unique="key")),
    "list": ("list-type", lambda queue: queue.store.list("")),
    "delete": ("DELETE", lambda queue: queue.store.delete(["key"])),
}


@pytest.mark.parametrize(
    ("name", "limit"), pairs(ACTS, [None, 4, 8, 120], "submit", "conditional write")
)
def test_a_request_that_stalls_is_sent_again_after_two_seconds(stub, name, limit):
    queue = Queue(stub.store(give_up_after=limit))
    stalled, act = ACTS[name]
    stub.stalls = [stalled]

    assert 2 <= stub.seconds_of(lambda: act(queue)) < 2.5
    assert stub.stalls == []


def test_each_of_several_stalls_is_cut_short(stub):
    queue = Queue(stub.store(give_up_after=8))

    for _ in range(3):
        stub.stalls = ["PUT"]
        assert stub.seconds_of(lambda: queue.submit("job")) < 2.5


@pytest.mark.parametrize(("limit", "seconds"), [(None, 9), (8, 5), (3, 2.9)])
def test_a_store_that_is_merely_slow_works_and_costs_one_more_request_at_most(stub, limit, seconds):
    queue = Queue(stub.store(give_up_after=limit))
    queue.now()
    stub.seconds = seconds

    for _ in range(5):
        queue.submit("job")

    assert stub.count("PutObject") <= 6


def test_the_first_submit_to_a_slow_store_works(stub):
    stub.seconds = 3

    Queue(stub.store(give_up_after=8)).submit("job")

    assert stub.count("PutObject") == 1


def test_listings_that_are_always_slow_are_not_always_sent_twice(stub):
    store = stub.store()

    for _ in range(5):
        stub.seconds = 3
        store.list("")
        stub.seconds = 0
        store.get("key")

    assert stub.operations.count("ListObjectsV2") <= 6


@pytest.mark.parametrize(
    "act",
    [
        lambda store: store.put("key", bytes(600_000)),
        lambda store: store.put("key", b"", if_absent=True),
    ],
    ids=["large", "conditional, outside a commit"],
)
def test_a_write_that_is_costly_to_repeat_is_waited_for(stub, act):
    stub.seconds = 5

    act(stub.store())

    assert stub.operations == ["PutObject"]


def test_hooks_on_the_client_of_a_store_see_every_request(stub):
    store, seen = stub.store(), []
    store.client.meta.events.register("before-call.s3", lambda **_: seen.append(1))
    stub.stalls = ["PUT"]

    Queue(store).submit("job")

    assert len(seen) == len(stub.requests) == 3 + 2  # the ring takes two


@pytest.mark.parametrize("limit", [None, 8, 120])
def test_ordinary_use_takes_one_client(stub, limit):
    queue = Queue(stub.store(give_up_after=limit))
    stub.seconds = 0.5

    queue.submit("job", "x" * 70_000)
    queue.submit("job", unique="key")
    queue.store.list("")

    assert len(stub.configs) == 1


@pytest.mark.parametrize(("limit", "clients"), [(2, 4), (8, 4), (120, 2)])
def test_a_store_that_fails_until_the_deadline_takes_few_clients(stub, limit, clients):
    stub.choose = lambda _: error(500, "InternalError")

    with pytest.raises(StoreUnavailable):
        stub.store(give_up_after=limit).get("key")

    assert len(stub.configs) <= clients


@pytest.mark.parametrize("number", [1, 2, 3])
def test_few_keys_are_deleted_singly_instead_of_in_bulk(stub, number):
    stub.store().delete(f"key/{n}" for n in range(number))

    assert stub.operations == ["DeleteObject"] * number


def test_a_store_may_say_that_a_deleted_key_was_missing():
    stub = Stub(error(404, "NoSuchKey"))

    stub.store().delete(["a", "b"])

    assert stub.operations == ["DeleteObject"] * 2
