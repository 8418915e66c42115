"""Portals, proxies and gateways that stand between buquet and an S3 server."""

import gzip
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from botocore.exceptions import ConnectTimeoutError
from greenlet import getcurrent, greenlet

from buquet import (
    StoreError,
    StoreMisconfigured,
    StoreRefused,
    StoreUnavailable,
    StoreUnclear,
    StoreUnsuitable,
)
from buquet.store import Change
from buquet.store.s3 import S3Store
from buquet.testing.clock import START
from tests.support.stub import ENDPOINT, Answer, Stub, error, listing, pairs, written

Act = Callable[[S3Store], Any]

ACTS: dict[str, Act] = {
    "get": lambda store: store.get("key"),
    "list": lambda store: store.list("ready/"),
    "put": lambda store: store.put("key", b"body"),
    "create": lambda store: store.put("key", b"body", if_absent=True),
    "delete": lambda store: store.delete("abcd"),
    "commit": lambda store: store.commit(Change("key", b"", None, ("entry",), begun=0.0)),
}
READS = ["get", "list", "delete", "put"]
PAGE = Answer(200, b"<!DOCTYPE html><title>Sign in</title>", {"Content-Type": "text/html"})
UNTIDY = Answer(200, b"<html><meta charset=utf-8><br>Sign in", {"Content-Type": "text/html"})
OTHER_XML = Answer(200, b"<?xml version='1.0'?><portal/>", {"Content-Type": "text/xml"})


NO_ANSWERS = {
    "html": PAGE,
    "untidy html": UNTIDY,
    "xml": OTHER_XML,
    "nothing": Answer(200),
    "no content": Answer(204),
    "accepted": Answer(202),
}


# Each operation of S3 has its own check of what came. The other two acts are puts.
@pytest.mark.parametrize(("act", "name"), pairs(ACTS, list(NO_ANSWERS), *READS))
def test_non_s3_response_raises_error_naming_its_content_type(act: str, name: str) -> None:
    page = NO_ANSWERS[name]
    stub = Stub(page)

    with pytest.raises(StoreUnavailable, match="is not from S3: got") as caught:
        ACTS[act](stub.store())

    assert page.headers.get("Content-Type", "no Content-Type") in str(caught.value)


@pytest.mark.parametrize("page", [PAGE, UNTIDY, OTHER_XML, Answer(202)])
def test_html_page_is_not_accepted_as_delete_response(page: Answer) -> None:
    with pytest.raises(StoreUnavailable, match="is not from S3: got"):
        Stub(page).store().delete(["key"])


def test_partial_content_is_not_accepted_as_the_object() -> None:
    with pytest.raises(StoreUnavailable, match="status 206"):
        Stub(Answer(206, b"{}", {"ETag": '"1"'})).store().get("key")


def test_an_object_that_a_gateway_has_compressed_does_not_pass_for_the_object() -> None:
    packed = Answer(200, gzip.compress(b"{}"), {"ETag": 'W/"1"', "Content-Encoding": "gzip"})

    with pytest.raises(StoreUnavailable, match="in gzip"):
        Stub(packed).store().get("key")


@pytest.mark.parametrize(
    ("lacking", "entry"),
    [
        ("LastModified", "<Key>a</Key>"),
        ("Key", "<LastModified>2026-01-01T00:00:00Z</LastModified>"),
    ],
)
def test_a_listing_that_lacks_a_field_is_an_error_that_names_it(lacking: str, entry: str) -> None:
    body = f"<ListBucketResult><Contents>{entry}</Contents></ListBucketResult>"

    with pytest.raises(StoreUnsuitable, match=f"lacks {lacking} in listings"):
        Stub(Answer(200, body.encode())).store().list("")


@pytest.fixture
def _far_east(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.usefixtures("_far_east")
@pytest.mark.parametrize(
    "text", ["2026-01-01T12:00:00", "Thu, 01 Jan 2026 12:00:00 GMT", str(START.timestamp())]
)
def test_times_of_a_listing_may_have_any_format(text: str) -> None:
    entry = f"<Contents><Key>a</Key><LastModified>{text}</LastModified></Contents>"
    stub = Stub(Answer(200, f"<ListBucketResult>{entry}</ListBucketResult>".encode()))

    [listed] = stub.store().list("")

    assert listed.modified == START


@pytest.mark.parametrize(("act", "status"), pairs(ACTS, [302, 300, 301, 303, 307, 308], "get"))
def test_redirect_is_reported_as_endpoint_problem(act: str, status: int) -> None:
    stub = Stub(Answer(status, b"", {"Location": "https://login.example.test/"}))

    with pytest.raises(StoreMisconfigured, match="in another region or behind another endpoint"):
        ACTS[act](stub.store())


@pytest.mark.long
def test_redirect_of_one_write_does_not_fail_the_others() -> None:
    stub = Stub(written('"1"'), Answer(307), written('"3"'))
    changes = [Change(key, b"", None, begun=stub.clock.monotonic()) for key in "abc"]

    first, second, third = stub.store().commit_many(changes)

    assert (first, third) == ('"1"', '"3"')
    assert isinstance(second, StoreMisconfigured)


def test_an_error_does_not_speak_of_the_retries_of_boto3() -> None:
    with pytest.raises(StoreUnavailable) as caught:
        Stub(Answer(520)).store().get("key")

    assert "retries" not in str(caught.value)
    assert "when calling the GetObject operation. Try again later." in str(caught.value)


@pytest.mark.parametrize(
    ("act", "code"),
    pairs([*READS, "create"], ["Conflict", "BucketAlreadyExists", "InvalidBucketState"], "create"),
)
def test_a_409_that_is_no_race_is_refused_at_once(act: str, code: str) -> None:
    stub = Stub(error(409, code))

    with pytest.raises(StoreRefused) as caught:
        ACTS[act](stub.store())

    assert caught.value.code == code
    assert len(stub.requests) == 1


@pytest.mark.parametrize(
    ("status", "code"),
    [(507, "507"), (403, "QuotaExceeded"), (507, "XMinioStorageFull"), (400, "QuotaExceededError")],
)
def test_full_store_is_not_reported_as_credentials_error(status: int, code: str) -> None:
    stub = Stub(error(status, code))

    with pytest.raises(StoreUnavailable, match="is full") as caught:
        stub.store().put("key", b"body", if_absent=True)

    assert not isinstance(caught.value, StoreUnclear)
    assert "redentials" not in str(caught.value)
    assert caught.value.code == code


@pytest.mark.parametrize("act", ACTS)
def test_an_error_has_the_code_of_the_store(act: str) -> None:
    with pytest.raises(StoreError) as caught:
        ACTS[act](Stub(error(500, "InternalError")).store())

    assert caught.value.code == "InternalError"


def test_archived_object_raises_store_refused() -> None:
    with pytest.raises(StoreRefused) as caught:
        Stub(error(403, "InvalidObjectState")).store().get("key")

    assert caught.value.code == "InvalidObjectState"


@pytest.mark.parametrize(("asked", "waited"), [("3", 3.0), ("0.1", 0.1), ("Tue, 1 Dec 2026", 0.1)])
def test_retry_after_header_is_honoured(asked: str, waited: float) -> None:
    busy = error(503, "SlowDown", **{"Retry-After": asked})
    stub = Stub(busy, listing())

    stub.store().list("")

    (slept,) = stub.clock.slept
    assert waited <= slept < waited + 0.2


def test_hour_long_retry_after_is_not_waited_for() -> None:
    stub = Stub(error(503, "SlowDown", **{"Retry-After": "3600"}))

    with pytest.raises(StoreUnavailable):
        stub.store().list("")

    assert stub.clock.slept == []


def test_a_bulk_delete_has_a_checksum_that_every_store_knows() -> None:
    stub = Stub(Answer(200, b"<DeleteResult></DeleteResult>"))

    stub.store().delete("abcd")

    (digest,) = stub.sent("Content-MD5")
    assert digest is not None
    assert len(digest) == 24


# --- the time


def undated(answer: Answer) -> Answer:
    return Answer(answer.status, answer.body, {"Date": ""} | answer.headers)


def test_a_store_whose_answers_have_no_date_is_asked_for_it_three_times_and_never_again(
    caplog: pytest.LogCaptureFixture,
) -> None:
    stub = Stub(undated(error(404, "NoSuchKey")))
    store = stub.store()

    for _ in range(50):
        assert store.now() <= store.latest()

    assert len(stub.requests) == 3
    assert sum("no Date header" in each for each in caplog.messages) == 1


def test_a_date_that_comes_late_is_used() -> None:
    stub = Stub(*[undated(error(404, "NoSuchKey"))] * 3, error(404, "NoSuchKey"))
    store = stub.store()
    stub.clock.advance(hours=1)
    store.now()

    store.get("key")

    assert store.now() < stub.clock.now()


@pytest.mark.parametrize("seconds", [0.0, 4.0], ids=["quick answers", "slow answers"])
def test_known_store_time_needs_no_further_requests(seconds: float) -> None:
    stub = Stub(listing(), ConnectTimeoutError(endpoint_url=ENDPOINT))
    stub.seconds_per_answer = seconds
    store = stub.store()
    store.list("")
    store.now()  # after a slow answer it may ask once more, for a better one
    sent = len(stub.requests)

    for _ in range(9):
        assert store.now() <= store.latest()

    assert len(stub.requests) == sent


def test_an_answer_is_checked_although_another_greenlet_has_ended_its_request() -> None:
    class Switching(Stub):
        def answer(self, *given: Any, **more: Any) -> Any:
            getcurrent().parent.switch()
            return super().answer(*given, **more)

    headers = {"ETag": '"1"'}
    cut = Answer(200, b"", headers, is_cut=True)
    store = Switching(Answer(200, b"first", headers), cut, Answer(200, b"whole", headers)).store()
    first, second = greenlet(store.get), greenlet(store.get)
    first.switch("key")
    second.switch("key")

    assert first.switch().body == b"first"
    second.switch()
    assert second.switch().body == b"whole"


class Hanging(Stub):
    """Answers nothing until it is let go."""

    def __init__(self) -> None:
        super().__init__(ConnectTimeoutError(endpoint_url=ENDPOINT))
        self.begun, self.go_on = threading.Semaphore(0), threading.Event()

    def answer(self, *given: Any, **more: Any) -> Any:
        self.begun.release()
        assert self.go_on.wait(20)
        return super().answer(*given, **more)


def test_threads_that_ask_for_the_time_of_a_store_that_hangs_wait_for_one_answer() -> None:
    stub = Hanging()
    store = stub.store()
    raised: list[Exception] = []

    def ask() -> None:
        try:
            store.now()
        except StoreUnavailable as unavailable:
            raised.append(unavailable)

    threads = [threading.Thread(target=ask) for _ in range(8)]
    for thread in threads:
        thread.start()
    assert stub.begun.acquire(timeout=20)
    stub.go_on.set()
    for thread in threads:
        thread.join(20)

    assert len(raised) == 8
