"""Translates boto3's exceptions into buquet's errors.

`judge` says what an exception means for the call, `explain` makes the error that the caller sees.
Nothing else goes past these two: boto3 lets through whatever its credential providers and parsers
raise, such as a `FileNotFoundError` or a `ValueError`.
"""

from __future__ import annotations

import re
from enum import Enum, auto
from typing import Any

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


class BadResponse(Exception):
    """Raised for a response that was cut short, or that does not come from S3."""


class Verdict(Enum):
    """The meaning of an exception from boto3."""

    MISSING = auto()
    """There is no such object."""
    UNCHANGED = auto()
    """The reader already has this version."""
    LOST = auto()
    """The condition of a write does not hold."""
    RACING = auto()
    """Another write is under way. Nothing was written, and the winner is not known yet."""
    BUSY = auto()
    """Rejected before anything was done."""
    OVERLOADED = auto()
    """Too busy, as a server error. It asks for another try, but may have taken effect."""
    GARBLED = auto()
    """The request was damaged on its way, and nothing was written."""
    UNREACHED = auto()
    """There was no connection, so nothing was done."""
    BROKEN = auto()
    """The connection broke or the store failed: the request may or may not have taken effect."""
    STALE_CREDENTIALS = auto()
    """The credentials have expired or been replaced, so there may be new ones."""
    SKEWED = auto()
    """The signature is dated too far from the store's time."""
    NO_CREDENTIALS = auto()
    """boto3 found no credentials, so nothing was sent."""
    DENIED = auto()
    FULL = auto()
    """There is no room left, or a quota is used up: nothing was done."""
    NO_BUCKET = auto()
    MISPLACED = auto()
    """The bucket is in another region, or behind another endpoint."""
    LACKING = auto()
    """The store does not implement the request."""
    REFUSED = auto()
    """Refused for another reason."""
    SETTINGS = auto()
    """boto3 can't work with its settings."""


TRIES = {
    Verdict.BUSY: 7,
    Verdict.OVERLOADED: 7,
    Verdict.GARBLED: 7,
    Verdict.RACING: 7,
    Verdict.UNREACHED: 4,
    Verdict.BROKEN: 7,
}
"""The verdicts that are retried, with their tries if there is no `give_up_after`. A conditional
write that is `BROKEN` is not sent again."""

OF_CREDENTIALS = (Verdict.STALE_CREDENTIALS, Verdict.NO_CREDENTIALS)
"""The verdicts that a new client may fix: boto3 looks for credentials only when it creates one."""

BOTO_RETRIES = " (reached max retries: 0)"
"""boto3's remark on its own retries, which are off. Users would mistake it for buquet's."""

_CODES = {
    Verdict.MISSING: "NoSuchKey",
    Verdict.UNCHANGED: "304",
    Verdict.LOST: "412",
    Verdict.RACING: "ConditionalRequestConflict OperationAborted",
    Verdict.BUSY: (
        "408 423 425 429 SlowDown SlowDownRead SlowDownWrite ServiceUnavailable RequestTimeout"
        " Throttling ThrottlingException ThrottledException RequestThrottled"
        " RequestThrottledException TooManyRequests TooManyRequestsException RequestLimitExceeded"
        " BandwidthLimitExceeded"
    ),
    Verdict.GARBLED: "BadDigest IncompleteBody XAmzContentSHA256Mismatch",
    Verdict.UNREACHED: "EndpointConnectionError ConnectTimeoutError ProxyConnectionError",
    Verdict.BROKEN: (
        "HTTPClientError HTTPError SSLError IncompleteReadError ResponseParserError ChecksumError"
        " FlexibleChecksumError BadResponse"
    ),
    Verdict.STALE_CREDENTIALS: (
        "ExpiredToken ExpiredTokenException TokenRefreshRequired InvalidToken InvalidAccessKeyId"
        " SignatureDoesNotMatch"
    ),
    Verdict.SKEWED: "RequestTimeTooSkewed",
    Verdict.NO_CREDENTIALS: (
        "NoCredentialsError PartialCredentialsError LoginError CredentialRetrievalError"
        " MetadataRetrievalError TokenRetrievalError NoAuthTokenError"
        " RefreshWithMFAUnsupportedError SSOError"
    ),
    Verdict.DENIED: "401 403 AccessDenied",
    Verdict.FULL: "507",
    Verdict.NO_BUCKET: "404",  # a missing object has the code NoSuchKey
    Verdict.MISPLACED: (
        "300 301 302 303 307 308 AuthorizationHeaderMalformed IllegalLocationConstraintException"
    ),
    Verdict.LACKING: "405 501 NotImplemented",
    Verdict.SETTINGS: "InvalidBucketName",
    Verdict.REFUSED: "InvalidObjectState",  # it is in an archive
}
"""The signs of each verdict: HTTP statuses, S3 error codes, and boto3 exceptions or their bases.

The error code takes precedence over the status. Exceptions are given by name, because not every
version of botocore has them all.
"""

_BY_CODE = {sign: verdict for verdict, signs in _CODES.items() for sign in signs.split()}

_SETTINGS_ERROR = re.compile(r"CERTIFICATE|WRONG_VERSION_NUMBER|\[Errno 2\]|Failed to parse")
"""Matches the HTTP client's errors for settings with which it can't even connect."""


def judge(error: Exception, *, is_sent: bool = False) -> Verdict:
    """Classify an exception from boto3. If the request `is_sent`, it may have taken effect."""
    answer = _response_of(error)
    if answer:
        code = _code_of(error) or ""
        status = answer.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        if "quota" in code.lower():
            return Verdict.FULL
        is_broken = status >= 500 or status < 300
        unknown = Verdict.BROKEN if is_broken else Verdict.REFUSED
        verdict = _BY_CODE.get(code) or _BY_CODE.get(str(status), unknown)
        return Verdict.OVERLOADED if verdict is Verdict.BUSY and is_broken else verdict
    if _SETTINGS_ERROR.search(str(getattr(error, "kwargs", {}).get("error"))):
        return Verdict.SETTINGS
    names = (each.__name__ for each in type(error).__mro__)
    unknown = Verdict.BROKEN if is_sent else Verdict.SETTINGS
    return next((_BY_CODE[name] for name in names if name in _BY_CODE), unknown)


def retry_after(error: Exception) -> float:
    """Return how many seconds the store asks to wait (`Retry-After`), or 0."""
    headers = _response_of(error).get("ResponseMetadata", {}).get("HTTPHeaders", {})
    try:
        return max(float(headers.get("retry-after", 0)), 0.0)
    except ValueError:  # a date, which S3 does not send
        return 0.0


def explain(
    error: Exception,
    verdict: Verdict,
    bucket: str,
    feature: str,
    *,
    unclear: type[StoreUnclear] | None = None,
) -> StoreError:
    """Build the error for the caller from boto3's exception and its verdict.

    `bucket` describes the bucket, and `feature` what the call needs of the store. `unclear` is the
    error class for a write that may have taken effect.
    """
    detail = (str(error) or repr(error)).replace(BOTO_RETRIES, "").rstrip(".: ")
    kind, text = _MESSAGES.get(verdict, (StoreRefused, "refused a request: {}."))
    explained = kind(f"The {bucket} {text.format(detail)}")
    if unclear:
        explained = unclear(
            f"The {bucket} gave no clear response to a write, which may or may not have taken "
            f"effect: {detail}."
        )
    elif verdict is Verdict.LACKING:
        explained = StoreUnsuitable(feature, f"The {bucket} responded: {detail}.")
    explained.code = _code_of(error)
    return explained


def _response_of(error: Exception) -> dict[str, Any]:
    answer = getattr(error, "response", None)
    return answer if isinstance(answer, dict) else {}


def _code_of(error: Exception) -> str | None:
    code = _response_of(error).get("Error", {}).get("Code")
    return None if code is None else str(code)  # it is no text if the XML is odd


_TEXTS: dict[type[StoreError], dict[Verdict, str]] = {
    StoreUnavailable: {
        Verdict.RACING: "is busy with other writes to the same object: {}. Try again later.",
        **dict.fromkeys(
            (Verdict.BUSY, Verdict.OVERLOADED),
            "is too busy: {}. Try again later, and with fewer requests at a time.",
        ),
        Verdict.GARBLED: (
            "received a corrupted request, and did nothing: {}. Try again later. "
            "If this persists, look for a proxy that changes requests."
        ),
        Verdict.UNREACHED: "can't be reached: {}. Check endpoint and network, or try again later.",
        Verdict.BROKEN: "is not responding correctly: {}. Try again later.",
        Verdict.FULL: "is full: {}. Free some space, or raise its quota.",
    },
    StoreAccessDenied: {
        Verdict.STALE_CREDENTIALS: (
            "can't be used with these credentials: {}. Check those that boto3 finds (AWS_PROFILE, "
            "AWS_ACCESS_KEY_ID or a role): they are wrong, have expired or have been replaced."
        ),
        Verdict.SKEWED: (
            "refuses requests because this machine's clock is wrong: {}. Set the clock."
        ),
        Verdict.NO_CREDENTIALS: (
            "needs credentials, and boto3 could not get any: {}. Set AWS_PROFILE, or "
            "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give this machine a role."
        ),
        Verdict.DENIED: (
            "denied access: {}. Check the credentials that boto3 finds (AWS_PROFILE, "
            "AWS_ACCESS_KEY_ID or a role) and that they allow s3:GetObject, s3:PutObject, "
            "s3:DeleteObject and s3:ListBucket; with SSE-KMS also kms:GenerateDataKey and "
            "kms:Decrypt."
        ),
    },
    StoreNotFound: {
        Verdict.NO_BUCKET: "does not exist. Create it, or correct its name, region or endpoint."
    },
    StoreMisconfigured: {
        Verdict.MISPLACED: (
            "is in another region or behind another endpoint: {}. Set its region ("
            "AWS_DEFAULT_REGION or region_name) and endpoint (BUQUET_ENDPOINT_URL or endpoint_url)."
        ),
        Verdict.SETTINGS: (
            "can't be used with these boto3 settings: {}. Correct them. An endpoint is a URL "
            "like 'https://s3.example.com'; AWS_CA_BUNDLE names a private certificate authority."
        ),
    },
}
_MESSAGES = {
    verdict: (kind, text) for kind, texts in _TEXTS.items() for verdict, text in texts.items()
}
