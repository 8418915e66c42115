"""What a store on S3 makes of refusals, failures and broken connections."""

import inspect
import string
import traceback
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import boto3
import boto3.exceptions
import botocore.exceptions
import pytest
from botocore.awsrequest import AWSPreparedRequest
from botocore.parsers import ResponseParserError

from buquet.errors import (
    StoreAccessDenied,
    StoreError,
    StoreMisconfigured,
    StoreNotFound,
    StoreRefused,
    StoreUnavailable,
    StoreUnclear,
    StoreUnsuitable,
)
from buquet.store import PAGE, Change, Conflict, walk
from buquet.store.s3 import S3Store
from buquet.testing.clock import START
from tests.support.stub import ENDPOINT, Answer, Stub, error, listing, pairs, written

ACTS: dict[str, Callable[[S3Store], Any]] = {
    "get": lambda store: store.get("key"),
    "list": lambda store: store.list("prefix"),
    "delete": lambda store: store.delete(["key"]),
    "bulk": lambda store: store.delete("abcd"),
    "put": lambda store: store.put("key", b""),
    "create": lambda store: store.put("key", b"", if_absent=True),
    "update": lambda store: store.put("key", b"", if_match='"1"'),
    "now": lambda store: store.now(),
}

GOOD = {
    "get": Answer(200, b"body", {"ETag": '"1"', "Content-Length": "4"}),
    "list": listing("prefix/key"),
    "delete": Answer(204),
    "bulk": Answer(200, b"<DeleteResult></DeleteResult>"),
    "put": written(),
    "create": written(),
    "update": written(),
    "now": error(404, "NoSuchKey"),
}

CONDITIONAL = ["create", "update"]
UNCONDITIONAL = ["get", "list", "delete", "bulk", "put", "now"]
EVERY = [*UNCONDITIONAL, *CONDITIONAL]


def all_errors_of_boto() -> list[Exception]:
    modules = (botocore.exceptions, boto3.exceptions)
    classes = {each for module in modules for each in vars(module).values() if is_raised(each)}
    return sorted((make_error(each) for each in classes), key=lambda each: type(each).__name__)


def is_raised(candidate: Any) -> bool:
    roots = (botocore.exceptions.BotoCoreError, boto3.exceptions.Boto3Error)
    return inspect.isclass(candidate) and issubclass(candidate, roots)


def make_error(kind: type[Exception]) -> Exception:
    _, *parameters = inspect.signature(kind.__init__).parameters.values()
    arguments = [
        each.name
        for each in parameters
        if each.default is each.empty and each.kind is each.POSITIONAL_OR_KEYWORD
    ]
    fields = [name for _, name, _, _ in string.Formatter().parse(getattr(kind, "fmt", "")) if name]
    if issubclass(kind, boto3.exceptions.Boto3Error):
        return kind(*("x" for _ in arguments))
    return kind(**dict.fromkeys([*fields, *arguments], "x"))


OF_CREDENTIALS = [FileNotFoundError(2, "no token"), RuntimeError("expired"), AttributeError()]
"""What the credential providers of botocore let through."""


@pytest.mark.long
@pytest.mark.parametrize("act", EVERY)
def test_no_exception_of_boto_gets_out(act: str) -> None:
    of_boto = all_errors_of_boto()
    # One function judges the failures of all requests, so a sample does for most acts.
    errors = of_boto if act == "get" else of_boto[EVERY.index(act) :: len(EVERY)]
    stub = Failing()
    store = stub.store()
    without_cause = []

    for stub.error in [*errors, ResponseParserError("not XML"), *OF_CREDENTIALS]:
        with pytest.raises(StoreError) as caught:
            ACTS[act](store)
        if caught.value.__cause__ is not stub.error:
            without_cause.append(stub.error)

    assert without_cause == []


class Failing(Stub):
    """Raises `error`, whatever is asked."""

    error: Exception

    def choose(self, _: AWSPreparedRequest) -> Answer | Exception:
        return self.error


UNDATED = Answer(
    200,
    b"<ListBucketResult><Contents><Key>a</Key><LastModified>late</LastModified></Contents>"
    b"</ListBucketResult>",
)


@pytest.mark.parametrize(
    ("act", "odd"),
    [
        ("list", UNDATED),
        ("create", Answer(500, b"<Error><Code><b/></Code></Error>")),
    ],
)
def test_unparsable_field_is_reported_as_bad_response(act: str, odd: Answer) -> None:
    kind = StoreUnclear if act in CONDITIONAL else StoreUnavailable

    with pytest.raises(StoreUnavailable) as caught:
        ACTS[act](Stub(odd).store())

    assert type(caught.value) is kind


MISSING_BUCKET = (404, "NoSuchBucket", StoreNotFound)
REFUSALS = [
    (403, "AccessDenied", StoreAccessDenied),
    (403, "InvalidAccessKeyId", StoreAccessDenied),
    (403, "SignatureDoesNotMatch", StoreAccessDenied),
    (400, "InvalidToken", StoreAccessDenied),
    (401, "Unauthorized", StoreAccessDenied),
    (404, "404", StoreNotFound),
    (301, "PermanentRedirect", StoreMisconfigured),
    (307, "TemporaryRedirect", StoreMisconfigured),
    (400, "AuthorizationHeaderMalformed", StoreMisconfigured),
    (400, "IllegalLocationConstraintException", StoreMisconfigured),
    (400, "InvalidBucketName", StoreMisconfigured),
    (501, "NotImplemented", StoreUnsuitable),
    (405, "MethodNotAllowed", StoreUnsuitable),
    (400, "EntityTooLarge", StoreRefused),
    (413, "413", StoreRefused),
    (400, "InvalidRequest", StoreRefused),
    (418, "Teapot", StoreRefused),
]


@pytest.mark.parametrize(
    ("act", "refusal"),
    # Some acts take a 404 for an answer, so each of them meets the one that is not.
    pairs(EVERY, [MISSING_BUCKET, *REFUSALS], "get", "update"),
    ids=lambda each: each if isinstance(each, str) else each[1],
)
def test_a_refusal_is_reported_at_once_and_names_the_place(
    act: str, refusal: tuple[int, str, type[Exception]]
) -> None:
    status, code, kind = refusal
    stub = Stub(error(status, code))

    with pytest.raises(kind) as caught:
        ACTS[act](stub.store(region_name="eu-west-1"))

    assert type(caught.value) is kind
    assert all(name in str(caught.value) for name in ("'bucket'", "'eu-west-1'", ENDPOINT))
    assert len(stub.requests) <= 2
    assert stub.clock.slept == []


@pytest.mark.parametrize("act", EVERY)
def test_a_wrong_region_never_leads_to_another_host(act: str) -> None:
    elsewhere = "<Region>eu-central-1</Region><Endpoint>bucket.s3.amazonaws.com</Endpoint>"
    redirect = error(
        301,
        "PermanentRedirect",
        elsewhere,
        **{"x-amz-bucket-region": "eu-central-1", "Location": "http://bucket.s3.amazonaws.com/"},
    )
    stub = Stub(redirect)

    with pytest.raises(StoreMisconfigured):
        ACTS[act](stub.store())

    assert all(request.url.startswith(ENDPOINT) for request in stub.requests)


@pytest.mark.parametrize("act", CONDITIONAL)
def test_missing_conditional_writes_raise_store_unsuitable_immediately(act: str) -> None:
    stub = Stub(error(501, "NotImplemented"))

    with pytest.raises(StoreUnsuitable) as caught:
        ACTS[act](stub.store())

    assert caught.value.feature == "conditional writes"
    assert len(stub.requests) == 1


NOT_DONE = [
    (503, "SlowDown"),
    (429, "TooManyRequests"),
    (429, ""),
    (423, "Locked"),
    (400, "BadDigest"),
    (400, "IncompleteBody"),
    (400, "XAmzContentSHA256Mismatch"),
]


@pytest.mark.parametrize(("act", "answer"), pairs(EVERY, NOT_DONE, "create"), ids=str)
def test_unprocessed_request_is_retried_with_backoff(act: str, answer: tuple[int, str]) -> None:
    stub = Stub(*[error(*answer)] * 5, GOOD[act])

    ACTS[act](stub.store())

    assert len(stub.requests) == 6
    assert stub.clock.slept == sorted(stub.clock.slept)
    assert sum(stub.clock.slept) > 1


def test_retry_delays_have_jitter() -> None:
    waits = []
    for _ in range(5):
        stub = Stub(error(503, "SlowDown"), GOOD["list"])
        ACTS["list"](stub.store())
        waits += stub.clock.slept

    assert len(set(waits)) == 5


@pytest.mark.parametrize("act", EVERY)
def test_a_store_that_stays_busy_is_unavailable(act: str) -> None:
    stub = Stub(error(503, "SlowDown"))

    with pytest.raises(StoreUnavailable) as caught:
        ACTS[act](stub.store())

    assert isinstance(caught.value, StoreUnclear) == (act in ("put", *CONDITIONAL))
    assert len(stub.requests) == 7
    assert sum(stub.clock.slept) < 30


BREAKS = {
    "half a head": Answer(200, is_cut=True),
    "500": error(500, "InternalError"),
    "503": error(503, "503"),
    "502": Answer(502, b"<html>Bad gateway</html>"),
    "read timeout": botocore.exceptions.ReadTimeoutError(endpoint_url=ENDPOINT),
    "connection closed": botocore.exceptions.ConnectionClosedError(endpoint_url=ENDPOINT),
    "no connection": botocore.exceptions.EndpointConnectionError(
        endpoint_url=ENDPOINT, error="refused"
    ),
    "end of TLS": botocore.exceptions.SSLError(endpoint_url=ENDPOINT, error="[SSL] EOF occurred"),
    "half a head of a 404": Answer(404, is_cut=True),
}


@pytest.mark.parametrize(("act", "failure"), pairs(UNCONDITIONAL, list(BREAKS), "get", "put"))
def test_idempotent_requests_are_retried(act: str, failure: str) -> None:
    stub = Stub(BREAKS[failure], BREAKS[failure], GOOD[act])

    ACTS[act](stub.store())

    assert len(stub.requests) == 3


@pytest.mark.parametrize("act", CONDITIONAL)
@pytest.mark.parametrize(
    "failure",
    [
        error(500, "InternalError"),
        error(503, "503"),
        Answer(502, b"<html>Bad gateway</html>"),
        botocore.exceptions.ReadTimeoutError(endpoint_url=ENDPOINT),
        botocore.exceptions.ConnectionClosedError(endpoint_url=ENDPOINT),
        Answer(200, b"", {"ETag": '"1'}, is_cut=True),
        Answer(200),
    ],
    ids=["500", "503", "502", "read timeout", "connection closed", "half a head", "no ETag"],
)
def test_a_conditional_write_without_a_clear_answer_is_sent_once(
    act: str, failure: Answer | Exception
) -> None:
    stub = Stub(failure, GOOD[act])

    with pytest.raises(StoreUnclear):
        ACTS[act](stub.store())

    assert len(stub.requests) == 1


@pytest.mark.parametrize("act", CONDITIONAL)
def test_a_conditional_write_that_could_not_be_sent_is_tried_again(act: str) -> None:
    unreached = botocore.exceptions.ConnectTimeoutError(endpoint_url=ENDPOINT)
    stub = Stub(unreached, GOOD[act])

    assert ACTS[act](stub.store()) == '"1"'


@pytest.mark.parametrize("code", ["ConditionalRequestConflict", "ConcurrentModification"])
@pytest.mark.parametrize("act", CONDITIONAL)
def test_409_conflict_is_retried(act: str, code: str) -> None:
    stub = Stub(error(409, code), GOOD[act])

    assert ACTS[act](stub.store()) == '"1"'
    assert len(stub.clock.slept) == 1


@pytest.mark.parametrize("act", CONDITIONAL)
def test_persistent_409_conflict_raises_store_unclear(act: str) -> None:
    stub = Stub(error(409, "ConditionalRequestConflict"))

    with pytest.raises(StoreUnclear):
        ACTS[act](stub.store())

    assert len(stub.requests) == 7


@pytest.mark.parametrize(
    ("act", "status", "code"),
    [
        ("create", 412, "PreconditionFailed"),
        ("update", 412, "PreconditionFailed"),
        ("update", 404, "NoSuchKey"),
    ],
)
def test_failed_precondition_returns_conflict(act: str, status: int, code: str) -> None:
    assert ACTS[act](Stub(error(status, code)).store()) == Conflict()


@pytest.mark.parametrize("timeout", [5, 10], ids=["connect", "read"])
def test_unresponsive_store_times_out_within_30_seconds(timeout: int) -> None:
    kinds = {
        5: botocore.exceptions.ConnectTimeoutError,
        10: botocore.exceptions.ReadTimeoutError,
    }
    stub = Stub(kinds[timeout](endpoint_url=ENDPOINT))
    stub.seconds_per_answer = timeout
    begun = stub.clock.monotonic()

    with pytest.raises(StoreUnavailable):
        stub.store().commit(Change("batch", b"", None, add=("entry",), begun=begun))

    assert stub.clock.monotonic() - begun < 30


def test_truncated_date_header_is_ignored() -> None:
    cut = Answer(200, b"", {"Content-Length": "0", "ETag": '"1"', "Date": "Thu, 01 Jan 2026 23:5"})
    store = Stub(cut, error(404, "NoSuchKey")).store()

    store.put("key", b"")

    assert store.now() - START < timedelta(seconds=1)


@pytest.mark.parametrize("day", ["Thu, 01 Jan 9999 00:00:00 -9900", "Thu, 01 Jan 2026 +1e99"])
def test_invalid_date_header_is_ignored(day: str) -> None:
    store = Stub(Answer(200, b"", {"ETag": '"1"', "Date": day}), error(404, "NoSuchKey")).store()

    store.put("key", b"")

    assert store.now() - START < timedelta(seconds=1)


def test_an_expired_token_is_renewed_once() -> None:
    stub = Stub(error(400, "ExpiredToken"), GOOD["get"])

    stored = ACTS["get"](stub.store())

    assert stored.body == b"body"
    assert stub.clock.slept == []


@pytest.mark.parametrize("token", ["secret\r", "“secret”"])
def test_credentials_that_no_header_can_hold_are_refused_and_not_shown(
    monkeypatch: pytest.MonkeyPatch, token: str
) -> None:
    monkeypatch.setenv("AWS_SESSION_TOKEN", token)

    with pytest.raises(StoreMisconfigured, match="a line break or a special character") as caught:
        S3Store("bucket", endpoint_url=ENDPOINT).get("key")

    assert "secret" not in "".join(traceback.format_exception(caught.value))


def test_a_token_that_stays_expired_is_denied() -> None:
    stub = Stub(error(400, "ExpiredToken"))

    with pytest.raises(StoreAccessDenied, match="have expired or have been replaced"):
        ACTS["get"](stub.store())

    assert len(stub.requests) == 2


def undeleted(key: str, code: str) -> Answer:
    failure = f"<Error><Key>{key}</Key><Code>{code}</Code><Message>No.</Message></Error>"
    return Answer(200, f"<DeleteResult>{failure}</DeleteResult>".encode())


def test_a_key_that_could_not_be_deleted_is_reported() -> None:
    stub = Stub(undeleted("b", "AccessDenied"), error(403, "AccessDenied"))

    with pytest.raises(StoreAccessDenied):
        ACTS["bulk"](stub.store())


@pytest.mark.parametrize(
    ("key", "code", "expected"),
    [("q/b", "InternalError", "b"), ("", "InternalError", "abcd"), ("q/b", "NoSuchKey", "")],
)
def test_a_key_that_fails_in_bulk_is_deleted_singly(key: str, code: str, expected: str) -> None:
    stub = Stub(undeleted(key, code), GOOD["delete"])

    stub.store(prefix="q").delete("abcd")

    assert [request.url.partition("/q/")[2] for request in stub.requests[1:]] == list(expected)


def test_a_listing_that_says_there_is_more_and_gives_nothing_is_an_error() -> None:
    stub = Stub(listing(is_truncated=True))

    with pytest.raises(StoreUnsuitable, match="paging"):
        stub.store().list("prefix")

    assert len(stub.requests) == 1


def test_a_listing_that_gives_the_same_page_again_is_an_error() -> None:
    stub = Stub(listing("a", "b", is_truncated=True))

    with pytest.raises(StoreUnsuitable, match="paging"):
        stub.store().list("")

    assert len(stub.requests) == 2


@pytest.mark.long
def test_listing_terminates_if_store_ignores_start_after() -> None:
    stub = Stub(listing(*(f"{n:04}" for n in range(PAGE))))

    keys = [listed.key for listed in walk(stub.store(), "")]

    assert len(keys) == PAGE
    assert len(stub.requests) == 2


def test_304_response_to_unconditional_get_is_an_error() -> None:
    with pytest.raises(StoreRefused):
        Stub(Answer(304)).store().get("key")


def test_a_listing_goes_on_after_a_page_that_is_short_but_not_the_last() -> None:
    stub = Stub(listing("a", "b", is_truncated=True), listing("c"))

    keys = [listed.key for listed in stub.store().list("")]

    assert keys == ["a", "b", "c"]


def test_unverifiable_certificate_is_a_configuration_error() -> None:
    raised = botocore.exceptions.SSLError(
        endpoint_url=ENDPOINT, error="[SSL: CERTIFICATE_VERIFY_FAILED] self-signed"
    )
    stub = Stub(raised)

    with pytest.raises(StoreMisconfigured, match="AWS_CA_BUNDLE"):
        ACTS["get"](stub.store())

    assert len(stub.requests) == 1


def test_invalid_endpoint_url_is_a_configuration_error() -> None:
    with pytest.raises(StoreMisconfigured, match="Invalid endpoint: nonsense"):
        S3Store("bucket", endpoint_url="nonsense").get("key")


def test_an_impossible_region_is_not_reported_as_an_endpoint() -> None:
    with pytest.raises(StoreMisconfigured, match="'bad region!'"):
        S3Store("bucket", region_name="bad region!").get("key")


def test_missing_credentials_are_reported_with_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")

    with pytest.raises(StoreAccessDenied, match=r"needs credentials.* Set AWS_PROFILE"):
        S3Store("bucket", endpoint_url=ENDPOINT).get("key")


@pytest.mark.parametrize("source", ["environment", "file", "session", "malformed"])
def test_credentials_that_arrive_after_the_first_use_are_used(moto, monkeypatch, tmp_path, source):
    file = tmp_path / "credentials"
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "“key”" if source == "malformed" else "")
    store = moto.store(session=boto3.Session() if source == "session" else None)
    with pytest.raises(StoreError, match="credentials"):
        store.now()

    if source == "file":
        file.write_text("[default]\naws_access_key_id=key\naws_secret_access_key=secret\n")
    else:
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")

    assert store.list("") == []
    store.close()
