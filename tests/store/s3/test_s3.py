"""What a store on S3 sends, what it learns from the answers, and how it shares its client."""

import gc
import logging
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

import pytest
from botocore.awsrequest import AWSPreparedRequest
from botocore.config import Config
from botocore.exceptions import EndpointConnectionError

from buquet.errors import StoreAccessDenied, StoreNotFound, StoreUnavailable, StoreUnclear
from buquet.store import Change, Conflict
from buquet.store.s3 import S3Store
from buquet.testing.clock import START
from buquet.testing.conformance import at_once, body_of
from tests.support.proxy import Proxy
from tests.support.s3_servers import S3Server
from tests.support.stub import ENDPOINT, Answer, Stub, error, listing, written

DELETED = Answer(200, b"<DeleteResult></DeleteResult>")
READ = Answer(200, b"body", {"ETag": '"1"', "Content-Length": "4"})


def change(store: S3Store, *, key: str = "batch", drop: tuple[str, ...] = ()) -> Change:
    return Change(key, b"{}", None, drop=drop, begun=store.clock.monotonic())


# What is sent


def test_put_sends_no_expect_or_checksum_header() -> None:
    stub = Stub(written())

    stub.store().put("key", b"body", if_absent=True)

    [request] = stub.requests
    names = {name.lower() for name in request.headers}
    assert "expect" not in names
    assert not any(name.startswith("x-amz-checksum") for name in names)
    assert request.headers["If-None-Match"] in ("*", b"*")


@pytest.mark.parametrize("etag", ['"abc"', 'W/"a-1"', "unquoted", '"d41d8cd98f00b204-17"'])
def test_etags_are_sent_back_exactly_as_they_came(etag: str) -> None:
    stub = Stub(written(etag))
    store = stub.store()

    got = store.put("key", b"1", if_absent=True)
    store.put("key", b"2", if_match=str(got))

    assert got == etag
    assert stub.sent("If-Match")[1] == etag


def test_each_request_that_is_sent_is_counted() -> None:
    seen: list[str] = []
    stub = Stub(
        error(503, "SlowDown"), listing(), READ, DELETED, error(409, "OperationAborted"), written()
    )
    store = stub.store(on_request=seen.append)

    store.list("")
    store.get("key")
    store.delete(["key"])
    store.put("key", b"", if_absent=True)
    store.now()

    assert seen == ["list", "list", "get", "delete", "put", "put"]


def test_getting_store_time_needs_only_read_permission() -> None:
    seen: list[str] = []

    Stub(error(404, "NoSuchKey")).store(on_request=seen.append).now()

    assert seen == ["get"]


def test_keys_are_under_the_prefix_in_the_bucket_and_not_outside_it(moto: S3Server) -> None:
    store = moto.store("queues/mail")

    store.put("tasks/1", b"")

    assert [listed.key for listed in store.list("tasks/", after="tasks/0")] == ["tasks/1"]
    assert store.delete(["tasks/1"]) is None
    assert moto.store("queues/mail").list("") == []


def test_two_prefixes_in_one_bucket_are_isolated(moto: S3Server) -> None:
    one, other = moto.store(), moto.store()

    one.put("key", b"one")
    other.put("key", b"other")

    assert body_of(one, "key") == b"one"
    assert [listed.key for listed in other.list("")] == ["key"]


def test_a_missing_bucket_is_named_with_its_region_and_endpoint(moto: S3Server) -> None:
    store = S3Store("no-such-bucket", endpoint_url=moto.endpoint, region_name="eu-west-1")

    with pytest.raises(StoreNotFound) as caught:
        store.list("")

    assert all(each in str(caught.value) for each in ("no-such-bucket", "eu-west-1", moto.endpoint))


ELSEWHERE = error(301, "PermanentRedirect", **{"x-amz-bucket-region": "eu-central-1"})


def test_the_right_region_of_aws_is_found() -> None:
    stub = Stub(ELSEWHERE, listing())

    stub.store(endpoint_url=None).list("")

    assert "eu-central-1" in stub.requests[-1].url


def test_once_the_right_region_is_found_writes_go_there_at_once() -> None:
    stub = Stub(ELSEWHERE, written())
    store = stub.store(endpoint_url=None)

    for key in "abc":
        store.put(key, b"", if_absent=True)

    assert ["eu-central-1" in request.url for request in stub.requests] == [False] + [True] * 3
    assert b"eu-central-1" in stub.requests[-1].headers["Authorization"]


class Regional(Stub):
    """Knows the bucket in one region only, and asks all threads elsewhere at the same time."""

    def __init__(self) -> None:
        super().__init__(written())
        self.together = threading.Barrier(4)

    def choose(self, request: AWSPreparedRequest) -> Answer:
        if "eu-central-1" in request.url:
            return written()
        self.together.wait(20)
        return ELSEWHERE


def test_threads_that_look_in_the_wrong_region_at_once_all_find_the_right_one() -> None:
    store = Regional().store(endpoint_url=None)

    etags = at_once(lambda n: store.put(f"{n}", b"", if_absent=True), threads=4)

    assert etags == ['"1"'] * 4


# Answers that do not come


@pytest.mark.parametrize("server", ["moto", "seaweed"])
def test_a_write_whose_answer_is_dropped_is_unclear_and_stored(
    server: str, request: pytest.FixtureRequest, proxy_for: Callable[[S3Server], Proxy]
) -> None:
    proxy = proxy_for(request.getfixturevalue(server))
    store = proxy.server.store()
    proxy.drop_answer("PUT")

    with pytest.raises(StoreUnclear):
        store.put("key", b"mine", if_absent=True)

    assert len(proxy.requests) == 1
    assert body_of(store, "key") == b"mine"
    store.close()


def test_a_write_that_is_dropped_on_the_way_is_unclear_and_not_stored(
    moto: S3Server, proxy_for: Callable[[S3Server], Proxy]
) -> None:
    proxy = proxy_for(moto)
    store = proxy.server.store()
    proxy.drop_request("PUT")

    with pytest.raises(StoreUnclear):
        store.put("key", b"mine", if_absent=True)

    assert store.get("key") is None
    store.close()


def test_put_cut_off_after_headers_leaves_object_unchanged(
    seaweed: S3Server, proxy_for: Callable[[S3Server], Proxy]
) -> None:
    proxy = proxy_for(seaweed)
    store = proxy.server.store()
    etag = store.put("key", b"old" * 1000)
    assert isinstance(etag, str)
    proxy.drop_body("PUT")

    with pytest.raises(StoreUnclear):
        store.put("key", b"new" * 1000, if_match=etag)

    stored = store.get("key")
    assert stored is not None
    assert (stored.body, stored.etag) == (b"old" * 1000, etag)
    store.close()


@pytest.mark.parametrize("method", ["GET", "PUT", "POST"])
def test_idempotent_requests_survive_a_dropped_response(
    method: str, moto: S3Server, proxy_for: Callable[[S3Server], Proxy]
) -> None:
    proxy = proxy_for(moto)
    store = proxy.server.store()
    proxy.drop_answer(method)

    store.put("key", b"body")
    stored = store.get("key")
    store.delete(["key"])

    assert stored is not None
    assert stored.body == b"body"
    assert store.get("key") is None
    store.close()


# Dropped entries


def test_dropped_entries_are_bulk_deleted_after_five_seconds() -> None:
    stub = Stub(written(), written(), written(), DELETED)
    store = stub.store()

    store.commit(change(store, drop=("entry/1",)))
    stub.clock.advance(4.9)
    store.commit(change(store, drop=("entry/2",)))
    assert stub.operations == ["PutObject"] * 2

    stub.clock.advance(0.1)
    store.commit(change(store, drop=("entry/3", "entry/4")))

    assert stub.operations == ["PutObject"] * 3 + ["DeleteObjects"]
    assert stub.requests[-1].body.count(b"<Key>") == 4


def test_list_first_flushes_due_deletes() -> None:
    stub = Stub(written(), DELETED, listing())
    store = stub.store()

    store.commit(change(store, drop=("entry",)))
    stub.clock.advance(5)
    store.list("")

    assert stub.operations == ["PutObject", "DeleteObject", "ListObjectsV2"]


def test_a_thousand_dropped_entries_are_deleted_without_waiting() -> None:
    stub = Stub(written(), DELETED)
    store = stub.store()

    store.commit(change(store, drop=tuple(f"entry/{n}" for n in range(1000))))

    assert stub.operations == ["PutObject", "DeleteObjects"]


def test_more_than_a_thousand_keys_are_deleted_with_several_requests() -> None:
    stub = Stub(DELETED)

    stub.store().delete(f"key/{n}" for n in range(2001))

    assert stub.operations == ["DeleteObjects"] * 3


@pytest.mark.parametrize("act", ["flush", "close"])
def test_flush_and_close_delete_dropped_entries(act: str) -> None:
    stub = Stub(written(), DELETED)
    store = stub.store()
    store.commit(change(store, drop=("entry",)))

    getattr(store, act)()
    getattr(store, act)()

    assert stub.operations == ["PutObject", "DeleteObject"]


def test_entries_that_can_not_be_deleted_are_forgotten_with_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    stub = Stub(written(), error(403, "AccessDenied"))
    store = stub.store()

    store.commit(change(store, drop=("entry/1", "entry/2")))
    stub.clock.advance(1)
    store.flush()

    [record] = caplog.records
    assert record.levelno == logging.WARNING
    assert "could not be deleted (2)" in record.getMessage()
    store.flush()
    assert len(stub.requests) == 2


def test_a_commit_does_not_fail_because_its_drops_can_not_be_deleted() -> None:
    stub = Stub(written(), written(), error(403, "AccessDenied"))
    store = stub.store()
    store.commit(change(store, drop=("entry/1",)))
    stub.clock.advance(5)

    outcome = store.commit(change(store, drop=("entry/2",)))

    assert outcome == '"1"'
    assert stub.operations[-1] == "DeleteObject"


def test_conflicting_commit_deletes_no_entries() -> None:
    stub = Stub(error(412, "PreconditionFailed"))
    store = stub.store()

    outcome = store.commit(change(store, drop=("entry",)))
    store.flush()

    assert outcome == Conflict()
    assert stub.operations == ["PutObject"]


# Time


def dated(when: datetime, status: int = 200, code: str = "") -> Answer:
    answer = error(status, code) if code else written()
    return Answer(
        status, answer.body, answer.headers | {"Date": format_datetime(when, usegmt=True)}
    )


def test_store_time_comes_from_responses_without_extra_request() -> None:
    ahead = START + timedelta(days=3)
    stub = Stub(dated(ahead))
    store = stub.store()
    store.put("key", b"")

    now = store.now()

    assert abs(now - ahead) <= timedelta(seconds=1)
    assert len(stub.requests) == 1


def test_before_any_answer_the_store_is_asked_once_for_the_time() -> None:
    ahead = START + timedelta(days=3)
    stub = Stub(dated(ahead, 404, "NoSuchKey"))
    store = stub.store()

    times = [store.now() for _ in range(3)]

    assert abs(times[0] - ahead) <= timedelta(seconds=1)
    assert stub.operations == ["GetObject"]


def test_threads_that_ask_for_the_time_at_once_send_one_request(moto: S3Server) -> None:
    seen: list[str] = []
    store = moto.store(on_request=seen.append)

    at_once(lambda _: store.now(), threads=8)

    assert seen == ["get"]
    store.close()


def test_error_responses_also_set_store_time() -> None:
    ahead = START + timedelta(days=3)
    stub = Stub(dated(ahead, 412, "PreconditionFailed"))
    store = stub.store()
    store.put("key", b"", if_absent=True)

    assert abs(store.now() - ahead) <= timedelta(seconds=1)
    assert len(stub.requests) == 1


def test_response_with_invalid_date_is_accepted() -> None:
    odd = Answer(200, b"", {"ETag": '"1"', "Date": "tomorrow"})

    assert Stub(odd).store().put("key", b"") == '"1"'


def test_clock_skew_error_advises_setting_the_clock() -> None:
    stub = Stub(dated(datetime.now(UTC), 403, "RequestTimeTooSkewed"))

    with pytest.raises(StoreAccessDenied, match="Set the clock"):
        stub.store().get("key")

    assert len(stub.requests) == 1


# The client


def test_client_has_short_timeouts_and_no_boto_retries() -> None:
    stub = Stub(written())
    store = stub.store()
    store.put("key", b"")

    config = store.client.meta.config
    assert config.connect_timeout <= 5
    assert config.read_timeout <= 10
    assert config.retries["total_max_attempts"] == 1


def test_a_client_that_is_handed_in_is_the_one_that_is_used(moto: S3Server) -> None:
    mine = moto.client(config=Config(user_agent_extra="mine"))
    agents: list[str] = []
    mine.meta.events.register(
        "before-send.s3", lambda request, **_: agents.append(str(request.headers["User-Agent"]))
    )
    store = S3Store(moto.bucket, "mine", client=mine)

    store.put("key", b"body")
    store.list("")
    store.delete(["key"])

    assert store.client is mine
    assert len(agents) == 3
    mine.close()


def test_callers_own_requests_on_shared_client_are_not_counted(moto: S3Server) -> None:
    mine = moto.client()
    seen: list[str] = []
    store = S3Store(moto.bucket, "mine", client=mine, on_request=seen.append)
    store.put("key", b"body")

    mine.get_object(Bucket=moto.bucket, Key="mine/key")
    store.close()
    mine.get_object(Bucket=moto.bucket, Key="mine/key")

    assert seen == ["put"]
    mine.close()


@pytest.mark.long
def test_garbage_collected_store_unhooks_callers_client(moto: S3Server) -> None:
    mine = moto.client()
    store = S3Store(moto.bucket, "mine", client=mine)
    store.put("key", b"body")
    hooked = weakref.ref(store._client.hooks)

    del store
    gc.collect()

    assert hooked() is None
    mine.close()


def test_a_client_of_the_caller_is_hooked_again_after_close(moto: S3Server) -> None:
    mine = moto.client()
    seen: list[str] = []
    store = S3Store(moto.bucket, "mine", client=mine, on_request=seen.append)
    store.put("key", b"body")
    store.close()

    store.get("key")
    store.close()

    assert seen == ["put", "get"]
    mine.close()


def test_proxies_of_a_config_reach_the_client(moto: S3Server) -> None:
    config = Config(proxies={"http": "http://127.0.0.1:1"})
    store = moto.store(config=config)

    with pytest.raises(StoreUnavailable, match="proxy"):
        store.get("key")


@pytest.mark.long
def test_fifty_threads_may_use_a_new_store_at_the_same_moment(moto: S3Server) -> None:
    store = moto.store()

    at_once(lambda n: store.put(f"key/{n}", b""), threads=50)

    assert len(store.list("key/")) == 50
    store.close()


@pytest.mark.long
def test_the_pool_has_a_connection_for_every_thread(
    moto: S3Server, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    store = moto.store()

    at_once(lambda n: [store.put(f"key/{n}/{m}", b"") for m in range(2)], threads=32)

    assert [record for record in caplog.records if "pool" in record.getMessage()] == []
    store.close()


def test_a_client_is_recreated_after_close(moto: S3Server) -> None:
    store = moto.store()
    store.put("key", b"body")
    first = store.client

    store.close()

    assert body_of(store, "key") == b"body"
    assert store.client is not first
    store.close()


FORKING = """
import os, sys
from buquet.store import open_store

store = open_store(sys.argv[1])
store.put("parent/before", b"")
children = []
for child in range(4):
    pid = os.fork()
    if pid == 0:
        for n in range(50):
            store.put(f"child/{child}/{n}", b"", if_absent=True)
        os._exit(0)
    children.append(pid)
for n in range(50):
    store.put(f"parent/{n}", b"", if_absent=True)
assert [os.waitpid(pid, 0)[1] for pid in children] == [0, 0, 0, 0]
assert len(store.list("child/")) == 200
assert len(store.list("parent/")) == 51
store.close()
"""


def test_parent_and_forked_children_each_have_their_own_client(
    seaweed: S3Server,  # it keeps connections open, as moto does not
) -> None:
    done = subprocess.run(
        [sys.executable, "-X", "dev", "-c", FORKING, seaweed.url()],
        env=seaweed.env,
        capture_output=True,
        text=True,
        check=False,
    )

    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.long
def test_boto3_is_imported_on_first_use_and_pytest_never() -> None:
    script = (
        "import sys, buquet.store, buquet.store.s3.store, buquet.testing.faults;"
        "store = buquet.store.open_store('s3://bucket');"
        "print([name for name in ('boto3', 'botocore', 'pytest') if name in sys.modules])"
    )

    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )

    assert done.stdout == "[]\n"


def test_an_unreachable_store_is_reported_with_its_endpoint() -> None:
    stub = Stub(EndpointConnectionError(endpoint_url=ENDPOINT, error="refused"))

    with pytest.raises(StoreUnavailable, match="can't be reached"):
        stub.store().get("key")


def test_times_in_listings_are_in_utc(moto: S3Server) -> None:
    store = moto.store()
    store.put("key", b"")

    [listed] = store.list("")

    assert listed.modified.utcoffset() == timedelta(0)
    assert abs(listed.modified - store.now()) < timedelta(minutes=1)
    store.close()
