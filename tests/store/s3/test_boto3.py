"""Every request is a boto3 call, so boto3's settings, hooks and instrumentation apply to it."""

import os
import subprocess
import sys

import boto3
import pytest
from botocore import UNSIGNED
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.exceptions import ConnectionClosedError

from buquet import Queue, StoreUnclear
from tests.docs.reading import ROOT, blocks
from tests.support.stub import ENDPOINT, Answer, Stub, error, written


def test_the_hooks_of_a_session_see_each_request_and_no_other(moto):
    session, seen = boto3.Session(), []
    events = ["provide-client-params", "before-call", "request-created", "after-call"]
    for event in events:
        session.events.register(f"{event}.s3", lambda event_name, **_: seen.append(event_name))
    store = moto.store(session=session)

    store.get("key")
    store.put("key", b"", if_absent=True)
    store.put("key", b"", if_absent=True)
    store.list("")
    store.delete(["key"])
    store.close()

    operations = ["GetObject", "PutObject", "PutObject", "ListObjectsV2", "DeleteObject"]
    assert seen == [f"{event}.s3.{operation}" for operation in operations for event in events]


@pytest.mark.parametrize(
    "failure", [error(500, "InternalError"), ConnectionClosedError(endpoint_url=ENDPOINT)]
)
def test_a_client_with_retries_of_its_own_sends_a_conditional_write_once(failure):
    stub = Stub(failure, error(412, "PreconditionFailed"))
    client = stub.session.client("s3", endpoint_url=ENDPOINT)

    with pytest.raises(StoreUnclear):
        stub.store(client=client).put("key", b"", if_absent=True)

    assert len(stub.requests) == 1


@pytest.mark.parametrize(
    "config", [Config(signature_version=UNSIGNED), Config(signature_version="s3")]
)
def test_a_config_chooses_the_signature(config: Config) -> None:
    stub = Stub(written())
    store = stub.store(config=config)

    store.put("key", b"", if_absent=True)

    assert "AWS4" not in str(stub.sent("Authorization"))
    assert stub.operations == ["PutObject"]


@pytest.mark.parametrize("event", ["before-sign.s3", "before-sign.s3.PutObject"])
def test_headers_that_a_session_adds_are_sent(event: str) -> None:
    stub = Stub(written())

    def identify(request: AWSRequest, **_: object) -> None:
        request.headers["CF-Access-Client-Id"] = "shop"

    stub.session.events.register(event, identify)
    try:
        stub.store().put("key", b"")
    finally:
        stub.session.events.unregister(event, identify)

    assert stub.sent("CF-Access-Client-Id") == ["shop"]


def test_checksums_that_a_config_asks_for_are_sent() -> None:
    stub = Stub(written())

    stub.store(config=Config(request_checksum_calculation="when_supported")).put("key", b"")

    assert stub.sent("X-Amz-Checksum-CRC32") != [None]


MOCKED = """
import boto3
from moto import mock_aws
from buquet.store import open_store

with mock_aws():
    boto3.Session().client("s3").create_bucket(Bucket="mocked")
    store = open_store("s3://mocked")
    store.put("key", b"body", if_absent=True)
    print(store.get("key").body)
"""


@pytest.mark.long
def test_moto_can_stand_in_for_aws_in_the_same_process() -> None:
    done = subprocess.run(  # in a process of its own, since it resets the server of other tests
        [sys.executable, "-c", MOCKED],
        env={"AWS_DEFAULT_REGION": "us-east-1"} | os.environ,
        capture_output=True,
        text=True,
        check=False,
    )

    assert (done.stdout, done.stderr) == ("b'body'\n", "")


def test_keys_with_special_characters_are_listed_as_they_were_written(moto):
    store, keys = moto.store("odd & <keys>"), ["<&>", "a+b", "a:~=,", "ü/ %20?"]
    for key in keys:
        store.put(key, b"")

    assert [each.key for each in store.list("")] == keys
    store.close()


def test_an_error_with_status_200_is_an_error() -> None:
    failed = Answer(200, b"<?xml?><Error><Code>InternalError</Code></Error>", {"ETag": '"1"'})
    stub = Stub(failed, written('"2"'))

    assert stub.store().put("key", b"") == '"2"'


def test_an_object_may_hold_what_looks_like_an_error() -> None:
    body = b"<Error><Code>NoSuchKey</Code></Error>"

    found = Stub(Answer(200, body, {"ETag": '"1"'})).store().get("key")

    assert found is not None
    assert found.body == body


@pytest.mark.long
def test_the_documented_hook_encrypts_every_object(moto):
    (code,) = [each for each in blocks(ROOT / "docs" / "s3.md", "python") if "aws:kms" in each]
    names = {}
    exec(code, names)

    with Queue(moto.store(session=names["session"])) as queue:
        queue.cancel(queue.submit("job", "x" * 70_000).id)
        store = queue.store
        keys = [store.prefix + each.key for each in store.list("")]
        heads = [store.client.head_object(Bucket=store.bucket, Key=key) for key in keys]

    assert {head.get("ServerSideEncryption") for head in heads} == {"aws:kms"}
