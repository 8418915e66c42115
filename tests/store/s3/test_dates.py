"""Our own session parses dates quickly, through a hook that botocore does not document."""

from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import datetime
from typing import Any
from unittest import mock

import boto3
import dateutil.parser
import pytest
from botocore import parsers
from botocore.utils import parse_timestamp

from buquet.store.s3 import S3Store
from buquet.store.s3.session import parse_quickly
from buquet.testing.clock import FakeClock
from tests.support.stub import Stub, listing

ENDPOINT = "http://127.0.0.1:9"  # the stub answers before anything is sent
LISTED_AT = datetime.fromisoformat("2026-01-01T00:00:00Z")


@pytest.fixture
def slow_parser() -> Iterator[mock.Mock]:
    with mock.patch.object(dateutil.parser, "parse", wraps=dateutil.parser.parse) as parse:
        yield parse


def list_dates(**options: Any) -> list[datetime]:
    if "client" not in options:
        options["endpoint_url"] = ENDPOINT
    with closing(S3Store("bucket", clock=FakeClock(), **options)) as store:
        store.client.meta.events.register("before-send.s3", Stub(listing("a", "b")).answer)
        return [each.modified for each in store.list("")]


def test_a_listing_does_without_the_slow_parser(slow_parser: mock.Mock) -> None:
    assert list_dates() == [LISTED_AT] * 2
    assert slow_parser.call_count == 0, "botocore's hook has changed"


@pytest.mark.parametrize("given", ["session", "client", "client of the default session"])
def test_other_sessions_keep_their_parser(
    slow_parser: mock.Mock, monkeypatch: pytest.MonkeyPatch, given: str
) -> None:
    session = boto3.Session()
    monkeypatch.setattr(boto3, "DEFAULT_SESSION", session if "default" in given else None)
    list_dates()

    if given == "session":
        list_dates(session=session)
    else:
        maker = boto3 if "default" in given else session
        list_dates(client=maker.client("s3", endpoint_url=ENDPOINT))

    assert slow_parser.call_count == 2


@pytest.mark.parametrize("change", ["no method", "no argument"])
def test_a_listing_works_if_the_hook_changes(monkeypatch: pytest.MonkeyPatch, change: str) -> None:
    class WithoutArguments(parsers.RestXMLParser):
        def __init__(self) -> None:
            super().__init__()

    if change == "no method":
        monkeypatch.delattr(parsers.ResponseParserFactory, "set_parser_defaults")
    else:
        monkeypatch.setitem(parsers.PROTOCOL_PARSERS, "rest-xml", WithoutArguments)

    assert list_dates() == [LISTED_AT] * 2


def outcome(parse: Callable[[Any], datetime], value: Any) -> object:
    try:
        moment = parse(value)
    except ValueError as error:
        return str(error)
    return moment.isoformat()


@pytest.mark.parametrize(
    "value",
    [
        "2026-03-04T05:06:07Z",
        "2026-03-04T05:06:07.890Z",
        "2026-03-04T05:06:07.123456789Z",
        "2026-03-04T05:06:07,5Z",
        "2026-03-04T05:06:07+02:00",
        "2026-03-04T05:06:07",
        "2026-03-04T05.5Z",
        "2026-03-04T24:00:00Z",
        "2026-03-04T23:59:60Z",
        "2026-02-30T05:06:07Z",
        "2026-13-04T05:06:07Z",
        "2026-W10-3T05:06:07Z",
        "0001-01-01T00:00:00Z",
        "2026-03-04",
        "20260304",
        "Wed, 04 Mar 2026 05:06:07 GMT",
        "0",
        "",
        1772600767,
        1772600767.5,
    ],
)
def test_a_date_is_parsed_as_botocore_parses_it(value: Any) -> None:
    quick = outcome(lambda given: parse_quickly(parse_timestamp, given), value)

    assert quick == outcome(parse_timestamp, value)
