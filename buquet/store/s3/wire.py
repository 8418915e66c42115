"""Hooks into boto3 to prepare requests to S3 and to check their responses."""

from __future__ import annotations

import re
import threading
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from hashlib import md5
from typing import Any

from buquet.clock import Clock, StoreClock
from buquet.errors import StoreMisconfigured
from buquet.store.s3.errors import TRIES, BadResponse, Verdict, judge

HOOKS = {"before-call": "_prepare", "before-send": "_on_send", "needs-retry": "_on_response"}
"""The events of boto3 that a `Wire` hooks into, and its methods for them."""

WITH_ETAG = ("GetObject", "PutObject")
ROOTS = {"ListObjectsV2": b"<ListBucketResult", "DeleteObjects": b"<DeleteResult"}
"""The XML root element of each operation's response."""

ERROR = b"<Error>"
"""The XML root element of an error. S3 may send it with status 200, which botocore handles."""

QUOTED_BYTES = 60
"""How many bytes of an unexpected response an error quotes."""

BODILESS = (204, 304)

MOTO_HEADER = "x-amzn-requestid"
"""A header that marks the in-process responses of moto's `mock_aws`, which have no length."""

COMPRESSIONS = {"gzip", "deflate", "br", "zstd"}
"""The encodings in which a gateway may compress an object. buquet asks for none."""

PARTIAL = 206
"""The status of a partial object. buquet asks only for whole objects."""

AWS = ".amazonaws.com"


class Wire:
    """Hooks into the events of a client: prepares requests, and checks responses.

    With `stops_retries`, it suppresses the client's own retries.

    If the user passed the client in, it also carries requests of others. Those are left alone.
    """

    def __init__(
        self, clock: Clock, on_request: Callable[[str], None] | None, *, stops_retries: bool
    ) -> None:
        self.store_clock = StoreClock(clock)
        self._clock = clock
        self._on_request = on_request
        self._stops_retries = stops_retries
        self._local = threading.local()

    def attach(self, client: Any) -> None:
        """Hook into the events of a client."""
        for event in HOOKS:  # hooks of any service come before those that botocore has for S3
            client.meta.events.register(f"{event}.*.*", self._dispatch)

    def detach(self, client: Any) -> None:
        """Remove the hooks."""
        for event in HOOKS:
            client.meta.events.unregister(f"{event}.*.*", self._dispatch)

    @property
    def is_sent(self) -> bool:
        """Whether the last call of this thread got as far as sending its request."""
        return bool(getattr(self._local, "is_sent", False))

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Apply the hooks to this thread's requests within the block."""
        # A signal handler may make a request in the middle of another.
        was_ours = getattr(self._local, "is_ours", False)
        self._local.is_ours, self._local.is_sent = True, False
        try:
            yield
        finally:
            self._local.is_ours = was_ours

    def _dispatch(self, event_name: str, **event: Any) -> None:
        if getattr(self._local, "is_ours", False):
            name, _, operation = event_name.split(".")
            getattr(self, HOOKS[name])(operation, event)

    def _prepare(self, operation: str, event: dict[str, Any]) -> None:
        if operation == "DeleteObjects":  # some stores know no other checksum
            request = event["params"]
            request["headers"]["Content-MD5"] = content_md5(request["body"])

    def _on_send(self, operation: str, event: dict[str, Any]) -> None:
        request = event["request"]
        request.headers.pop("Expect", None)  # it would cost each write another round trip
        _refuse_odd_credentials(request.headers)
        if self._on_request:
            self._on_request(re.findall("[A-Z][a-z]*", operation)[0].lower())  # such as GetObject
        self._local.is_for_aws = AWS in request.url
        self._local.is_sent, self._local.sent = True, self._clock.monotonic()

    def _on_response(self, operation: str, event: dict[str, Any]) -> None:
        """Check a response. Raise a failure that botocore must not retry, which ends the call."""
        from botocore.exceptions import ClientError

        if event["response"] is None:
            if self._stops_retries:
                raise event["caught_exception"]
            return
        response, parsed = event["response"]
        _check_response(response, operation)
        date = _parse_date(response.headers.get("date", ""))
        self.store_clock.observe(date, self._local.sent, self._clock.monotonic())
        if "Error" in parsed:
            error = ClientError(parsed, operation)
            verdict = judge(error)
            # Only AWS redirects to other regions. Elsewhere botocore would follow them for ever.
            is_dead_end = verdict is Verdict.MISPLACED and not self._local.is_for_aws
            if is_dead_end or (self._stops_retries and verdict in TRIES):
                raise error


def _check_response(response: Any, operation: str) -> None:
    """Refuse a response that was cut short, or that does not come from S3.

    Neither http.client nor botocore checks this, so half a response would be taken for another one:
    an empty listing, or a missing bucket. The same goes for the error page of a proxy.
    """
    is_stream = operation == "GetObject" and response.status_code < 300
    answer = {
        "status_code": response.status_code,
        "headers": response.headers,
        "body": None if is_stream else response.content,
    }
    if not _is_complete(answer, operation):
        raise BadResponse(f"the connection was closed in the middle of the response to {operation}")
    if not _is_from_s3(answer, operation):
        raise BadResponse(f"the response to {operation} is not from S3: got {_described(answer)}")


def _refuse_odd_credentials(headers: Any) -> None:
    """Refuse credentials that no header can hold: Python would, too, and show them in its error."""
    for name in ("Authorization", "X-Amz-Security-Token"):
        value = headers.get(name)
        if value and not (value.isascii() and value.splitlines() == [value]):
            raise StoreMisconfigured(
                "The credentials that boto3 finds have a line break or a special character in "
                "them, such as a curly quote. Remove it from AWS_ACCESS_KEY_ID or "
                "AWS_SESSION_TOKEN, or wherever they come from."
            )


def _parse_date(text: str) -> datetime | None:
    try:
        date = parsedate_to_datetime(text)
        return date.astimezone(UTC) if date.tzinfo else None  # without a zone, it was cut short
    except (ValueError, OverflowError):  # an odd date tells nothing
        return None


def _is_complete(answer: dict[str, Any], operation: str) -> bool:
    """Return whether an answer is complete. Streams are checked while they are read."""
    headers, status, body = answer["headers"], answer["status_code"], answer["body"]
    length = headers.get("Content-Length", "")
    is_measured = length.isdigit() and (not isinstance(body, bytes) or len(body) == int(length))
    is_chunked = headers.get("Transfer-Encoding", "").lower() == "chunked"
    has_end = is_measured or is_chunked or status in BODILESS or MOTO_HEADER in headers
    is_half = headers.get("ETag", "").count('"') == 1
    return has_end and not (status == 200 and operation in WITH_ETAG and is_half)


def _is_from_s3(answer: dict[str, Any], operation: str) -> bool:
    """Return whether a successful answer comes from an S3 server."""
    status, body = answer["status_code"], answer["body"]
    begin = body[:1000] if isinstance(body, bytes) else b""
    if not 200 <= status < 300 or ERROR in begin:
        return True
    if operation in WITH_ETAG:
        is_packed = answer["headers"].get("Content-Encoding") in COMPRESSIONS
        return bool(answer["headers"].get("ETag")) and status != PARTIAL and not is_packed
    if operation == "DeleteObject":
        return status in (200, 204) and (not begin.strip() or b"<Delete" in begin)
    return ROOTS.get(operation, b"") in begin


def _described(answer: dict[str, Any]) -> str:
    kind = answer["headers"].get("Content-Type", "no Content-Type")
    if coding := answer["headers"].get("Content-Encoding"):
        kind += f" in {coding}"
    body = answer["body"]
    what = (
        repr(body[:QUOTED_BYTES]) if isinstance(body, bytes) else "no complete object with an ETag"
    )
    return f"status {answer['status_code']}, {kind}, {what}"


def content_md5(body: bytes) -> str:
    """Return the value of the header `Content-MD5` for a body."""
    return b64encode(md5(body, usedforsecurity=False).digest()).decode()
