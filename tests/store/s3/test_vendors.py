"""Ways in which S3 services differ from each other."""

from contextlib import nullcontext
from urllib.parse import parse_qs, urlsplit

import boto3
import pytest
from botocore.config import Config

from buquet import ConfigurationError, StoreAccessDenied, StoreUnsuitable, connect
from buquet.store import Conflict, check_deleting, check_store
from tests.support.stub import ENDPOINT, Answer, Stub, error, listing, written


def page(token, *keys):
    return listing(*keys, is_truncated=True, token=token)


def test_a_listing_follows_its_tokens_through_empty_pages():
    stub = Stub(page("1"), page("2", "b"), page("3"), listing("c"))

    found = stub.store().list("", after="a")

    queries = [parse_qs(urlsplit(request.url).query) for request in stub.requests]
    assert [each.key for each in found] == ["b", "c"]
    assert [query.get("continuation-token") for query in queries] == [None, ["1"], ["2"], ["3"]]


def test_tokens_that_go_round_in_a_circle_are_an_error():
    stub = Stub(page("1"), page("2"), page("1"))

    with pytest.raises(StoreUnsuitable, match="paging"):
        stub.store().list("")

    assert len(stub.requests) == 3


@pytest.mark.parametrize(
    "bucket",
    [
        "jobs--use1-az4--x-s3",
        "jobs--use1-az4--xa-s3",
        "arn:aws:s3express:us-east-1:123456789012:accesspoint/jobs--use1-az4--xa-s3",
    ],
)
def test_a_directory_bucket_is_refused_by_name(bucket):
    with pytest.raises(ConfigurationError, match=r"S3 Express.*general purpose"):
        connect(f"s3://{bucket}/queue")


@pytest.fixture
def ceph(moto):
    """A store on which an etag in quotes never matches, and the etags that it was sent."""
    session, sent = boto3.Session(), []

    def compare_literally(params, **_):
        if etag := params.get("IfMatch"):
            sent.append(etag)
            params["IfMatch"] = '"other"' if '"' in etag else f'"{etag}"'

    session.events.register("provide-client-params.s3", compare_literally)
    store = moto.store(session=session)
    yield store, sent
    store.close()


@pytest.mark.long
def test_etags_lose_their_quotes_where_only_that_works(ceph):
    store, sent = ceph
    first = store.put("key", b"1")

    second = store.put("key", b"2", if_match=first)
    late = store.put("key", b"late", if_match=first)
    store.put("key", b"3", if_match=str(second))

    assert (late, store.get("key").body) == (Conflict(), b"3")
    assert ['"' in etag for etag in sent] == [True, False, False, False]
    check_store(store)
    check_deleting(store)


def test_a_lost_race_is_never_run_again_with_an_etag_that_a_store_might_ignore():
    stub = Stub(error(412, "PreconditionFailed"), Answer(200, b"", {"ETag": '"2"'}), written())

    assert stub.store().put("key", b"", if_match='"1"') == Conflict()
    assert stub.operations == ["PutObject", "GetObject"]


def test_an_object_is_unchanged_even_if_the_store_sends_it_again():
    assert Stub(Answer(200, b"", {"ETag": '"1"'})).store().get("key", unless='"1"') is None


@pytest.mark.parametrize(("setting", "checksums"), [("when_supported", 2), ("when_required", 1)])
def test_the_setting_that_is_documented_for_r2_leaves_one_checksum(setting, checksums):
    stub, config = Stub(written()), Config(request_checksum_calculation=setting)
    client = stub.session.client("s3", endpoint_url=ENDPOINT, config=config)

    stub.store(client=client).put("key", b"body")

    sent = stub.sent("Content-MD5") + stub.sent("X-Amz-Checksum-CRC32")
    assert len(list(filter(None, sent))) == checksums


@pytest.mark.parametrize("has_session", [False, True])
def test_a_rotated_credentials_file_is_read_again_only_without_a_session(
    tmp_path, monkeypatch, has_session
):
    file, stub, make = tmp_path / "credentials", Stub(), boto3.Session
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")

    def rotate(key):
        file.write_text(f"[default]\naws_access_key_id={key}\naws_secret_access_key=secret\n")
        stub.choose = lambda request: (
            written() if key in str(request.headers) else error(403, "InvalidAccessKeyId")
        )

    def session():
        made = make()
        made.events.register("before-send.s3", stub.answer)
        return made

    monkeypatch.setattr(boto3, "Session", session)
    store = stub.store(session=session() if has_session else None)
    rotate("FIRSTKEY")
    store.put("key", b"")
    rotate("SECONDKEY")

    with pytest.raises(StoreAccessDenied) if has_session else nullcontext():
        assert store.put("key", b"") == '"1"'
