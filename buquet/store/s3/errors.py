"""Recognizes failed S3 requests, and translates boto3's exceptions into buquet's errors.

Any exception can be translated, since boto3 passes on whatever its credential providers and parsers
raise, such as a `FileNotFoundError` or a `ValueError`.
"""

import re
from enum import Enum
from typing import Any

from attrs import evolve, frozen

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

MOTO_HEADER = "x-amzn-requestid"
"""A header by which the in-process responses of moto's `mock_aws` are recognized. They have no
`Content-Length`, and must not be taken for truncated."""

OPERATIONS_WITH_ETAG = ("GetObject", "PutObject")

XML_ROOTS = {"ListObjectsV2": b"<ListBucketResult", "DeleteObjects": b"<DeleteResult"}
"""The root element of each operation's response."""


class BadResponse(Exception):
    """Raised for a response that was cut short, or that does not come from S3."""


@frozen(eq=False)
class ErrorHandling:
    """How one kind of error is recognized, reported and retried."""

    codes: str
    """HTTP statuses, S3 error codes and boto3 exception classes, separated by spaces. Classes are
    given by name, because not every version of botocore has them all."""
    error_class: type[StoreError] = StoreRefused
    message: str = "refused a request: {}."
    """The part of the error message that follows the bucket's name. `{}` stands for boto3's own
    message."""
    tries: int = 0
    """How often a request with this error is tried if `give_up_after` is not set; 0 if it is never
    retried."""


class ErrorKind(Enum):
    """The meaning of an exception from boto3."""

    NO_SUCH_KEY = ErrorHandling("NoSuchKey")
    NOT_MODIFIED = ErrorHandling("304")
    PRECONDITION_FAILED = ErrorHandling("412")
    NOT_IMPLEMENTED = ErrorHandling("405 501 NotImplemented")
    REFUSED = ErrorHandling("InvalidObjectState")
    """The object is archived, or the request was refused for a reason that is not listed here."""
    CONCURRENT_WRITE = ErrorHandling(
        "ConditionalRequestConflict ConcurrentModification OperationAborted",
        StoreUnavailable,
        "is busy with other writes to the same object: {}. Try again later.",
        tries=7,
    )
    """Another write to the same key was in progress. This write had no effect, and whether the
    other succeeds is not known yet."""
    BUSY = ErrorHandling(
        "408 423 425 429 SlowDown SlowDownRead SlowDownWrite ServiceUnavailable RequestTimeout"
        " Throttling ThrottlingException ThrottledException RequestThrottled"
        " RequestThrottledException TooManyRequests TooManyRequestsException RequestLimitExceeded"
        " BandwidthLimitExceeded",
        StoreUnavailable,
        "is too busy: {}. Try again later, and with fewer requests at a time.",
        tries=7,
    )
    """The request was rejected before anything was done."""
    OVERLOADED = evolve(BUSY, codes="")
    """Like `BUSY`, but reported as a server error, so the request may have taken effect."""
    CORRUPTED = ErrorHandling(
        "BadDigest IncompleteBody XAmzContentSHA256Mismatch",
        StoreUnavailable,
        "received a corrupted request, and did nothing: {}. Try again later. "
        "If this persists, look for a proxy that changes requests.",
        tries=7,
    )
    UNREACHABLE = ErrorHandling(
        "EndpointConnectionError ConnectTimeoutError ProxyConnectionError",
        StoreUnavailable,
        "can't be reached: {}. Check endpoint and network, or try again later.",
        tries=4,
    )
    BROKEN = ErrorHandling(
        "HTTPClientError HTTPError SSLError IncompleteReadError ResponseParserError ChecksumError"
        " FlexibleChecksumError BadResponse",
        StoreUnavailable,
        "is not responding correctly: {}. Try again later.",
        tries=7,
    )
    """The request may or may not have taken effect, so a conditional write is not sent again."""
    FULL = ErrorHandling(
        "507", StoreUnavailable, "is full: {}. Free some space, or raise its quota."
    )
    STALE_CREDENTIALS = ErrorHandling(
        "ExpiredToken ExpiredTokenException TokenRefreshRequired InvalidToken InvalidAccessKeyId"
        " SignatureDoesNotMatch",
        StoreAccessDenied,
        "can't be used with these credentials: {}. Check those that boto3 finds (AWS_PROFILE, "
        "AWS_ACCESS_KEY_ID or a role): they are wrong, have expired or have been replaced.",
    )
    NO_CREDENTIALS = ErrorHandling(
        "NoCredentialsError PartialCredentialsError LoginError CredentialRetrievalError"
        " MetadataRetrievalError TokenRetrievalError NoAuthTokenError"
        " RefreshWithMFAUnsupportedError SSOError",
        StoreAccessDenied,
        "needs credentials, and boto3 could not get any: {}. Set AWS_PROFILE, or "
        "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give this machine a role.",
    )
    CLOCK_SKEW = ErrorHandling(
        "RequestTimeTooSkewed",
        StoreAccessDenied,
        "refuses requests because this machine's clock is wrong: {}. Set the clock.",
    )
    DENIED = ErrorHandling(
        "401 403 AccessDenied",
        StoreAccessDenied,
        "denied access: {}. Check the credentials that boto3 finds (AWS_PROFILE, "
        "AWS_ACCESS_KEY_ID or a role) and that they allow s3:GetObject, s3:PutObject, "
        "s3:DeleteObject and s3:ListBucket; with SSE-KMS also kms:GenerateDataKey and kms:Decrypt.",
    )
    NO_BUCKET = ErrorHandling(
        "404",  # a missing object has the code NoSuchKey
        StoreNotFound,
        "does not exist. Create it, or correct its name, region or endpoint.",
    )
    WRONG_REGION = ErrorHandling(
        "300 301 302 303 307 308 AuthorizationHeaderMalformed IllegalLocationConstraintException",
        StoreMisconfigured,
        "is in another region or behind another endpoint: {}. Set its region ("
        "AWS_DEFAULT_REGION or region_name) and endpoint (BUQUET_ENDPOINT_URL or endpoint_url).",
    )
    BAD_SETTINGS = ErrorHandling(
        "InvalidBucketName",
        StoreMisconfigured,
        "can't be used with these boto3 settings: {}. Correct them. An endpoint is a URL "
        "like 'https://s3.example.com'; AWS_CA_BUNDLE is the certificate file of a private "
        "certificate authority.",
    )


_KIND_BY_CODE = {code: kind for kind in ErrorKind for code in kind.value.codes.split()}

_BAD_SETTINGS_PATTERN = re.compile(
    r"CERTIFICATE|WRONG_VERSION_NUMBER|\[Errno 2\]|\[X509|Failed to parse"
)
"""Matches the HTTP client's errors for settings with which it can't even connect."""

_TIMEOUT_PATTERN = re.compile(r"Read timeout|RequestTimeout|Gateway ?Time-?out")
"""Matches the errors of a request that has reached the store, and has taken too long there."""


def classify(error: Exception, *, is_sent: bool = False) -> ErrorKind:
    """Classify an exception from boto3. If the request `is_sent`, it may have taken effect."""
    if response := _response_of(error):
        code = _code_of(error) or ""
        status = response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        if "quota" in code.lower():
            return ErrorKind.FULL
        is_broken = status >= 500 or status < 300
        unknown = ErrorKind.BROKEN if is_broken else ErrorKind.REFUSED
        kind = _KIND_BY_CODE.get(code) or _KIND_BY_CODE.get(str(status), unknown)
        return ErrorKind.OVERLOADED if kind is ErrorKind.BUSY and is_broken else kind
    http_error = getattr(error, "kwargs", {}).get("error")
    if _BAD_SETTINGS_PATTERN.search(str(http_error)) or _is_unreadable_ca_bundle(http_error):
        return ErrorKind.BAD_SETTINGS
    names = (each.__name__ for each in type(error).__mro__)
    unknown = ErrorKind.BROKEN if is_sent else ErrorKind.BAD_SETTINGS
    return next((_KIND_BY_CODE[name] for name in names if name in _KIND_BY_CODE), unknown)


def _is_unreadable_ca_bundle(http_error: object) -> bool:
    """Return whether the HTTP client could not open the CA bundle, such as a directory.

    urllib3 then wraps the file's `OSError` in its own `SSLError`. The error number alone doesn't
    tell, because a connection can fail with "Permission denied" too.
    """
    if not isinstance(http_error, Exception) or type(http_error).__name__ != "SSLError":
        return False
    cause = http_error.__cause__
    # The errors of the `ssl` module are `OSError`s too, and may be due to the network.
    return isinstance(cause, OSError) and type(cause).__module__ == "builtins"


def retry_after(error: Exception) -> float:
    """Return how many seconds the store asks to wait (`Retry-After`), or 0."""
    headers = _response_of(error).get("ResponseMetadata", {}).get("HTTPHeaders", {})
    try:
        return max(float(headers.get("retry-after", 0)), 0.0)
    except ValueError:  # a date, which S3 does not send
        return 0.0


def to_store_error(
    error: Exception,
    kind: ErrorKind,
    bucket: str,
    feature: str,
    *,
    unclear: type[StoreUnclear] | None = None,
) -> StoreError:
    """Translate boto3's exception into the error that the caller gets.

    `bucket` describes the bucket, and `feature` names the store feature that the request needs.
    `unclear` is the error class for a write that may have taken effect.
    """
    detail = message_of(error) or repr(error)
    message = f"The {bucket} {kind.value.message.format(detail)}"
    if feature == "list_objects_v2" and _TIMEOUT_PATTERN.search(detail):
        message += (
            " If the bucket has versions, its delete markers may slow down listings: remove them "
            "with a lifecycle rule, or use a bucket without versions."
        )
    translated = kind.value.error_class(message)
    if unclear:
        translated = unclear(
            f"The {bucket} gave no clear response to a write, which may or may not have taken "
            f"effect: {detail}."
        )
    elif kind is ErrorKind.NOT_IMPLEMENTED:
        translated = StoreUnsuitable(feature, f"The {bucket} responded: {detail}.")
    translated.code = _code_of(error)
    return translated


def message_of(error: Exception) -> str:
    """Return boto3's message without its retry count, which users would mistake for buquet's."""
    return str(error).replace(" (reached max retries: 0)", "").rstrip(".: ")


def _response_of(error: Exception) -> dict[str, Any]:
    response = getattr(error, "response", None)
    return response if isinstance(response, dict) else {}


def _code_of(error: Exception) -> str | None:
    code = _response_of(error).get("Error", {}).get("Code")
    return None if code is None else str(code)  # it is no text if the XML is odd


def check_response(response: Any, operation: str) -> None:
    """Raise `BadResponse` for a response that was cut short, or that does not come from S3.

    Neither http.client nor botocore checks this, so half a response would be taken for another one:
    an empty listing, or a missing bucket. The same goes for the error page of a proxy.
    """
    status = response.status_code
    headers = response.headers
    is_stream = operation == "GetObject" and status < 300  # which is checked while it is read
    body = None if is_stream else response.content
    if not _is_response_complete(operation, status, headers, body):
        raise BadResponse(f"the connection was closed in the middle of the response to {operation}")
    if 200 <= status < 300 and not _is_from_s3(operation, status, headers, body or b""):
        content_type = headers.get("Content-Type", "no Content-Type")
        if encoding := headers.get("Content-Encoding"):
            content_type += f" in {encoding}"
        content = "no complete object with an ETag" if body is None else repr(body[:60])
        raise BadResponse(
            f"the response to {operation} is not from S3: got status {status}, {content_type}, "
            f"{content}"
        )


def _is_response_complete(operation: str, status: int, headers: Any, body: bytes | None) -> bool:
    length = headers.get("Content-Length", "")
    has_length = length.isdigit() and (body is None or len(body) == int(length))
    is_chunked = headers.get("Transfer-Encoding", "").lower() == "chunked"
    has_end = has_length or is_chunked or status in (204, 304) or MOTO_HEADER in headers
    needs_etag = status == 200 and operation in OPERATIONS_WITH_ETAG
    has_half_etag = headers.get("ETag", "").count('"') == 1
    return has_end and not (needs_etag and has_half_etag)


def _is_from_s3(operation: str, status: int, headers: Any, body: bytes) -> bool:
    start = body[:1000]
    if b"<Error>" in start:  # S3 may send an error with status 200, which botocore handles
        return True
    if operation in OPERATIONS_WITH_ETAG:
        # buquet asks only for whole, uncompressed objects.
        is_compressed = headers.get("Content-Encoding") in ("gzip", "deflate", "br", "zstd")
        return bool(headers.get("ETag")) and status != 206 and not is_compressed
    if operation == "DeleteObject":
        return status in (200, 204) and (not start.strip() or b"<Delete" in start)
    return XML_ROOTS.get(operation, b"") in start
