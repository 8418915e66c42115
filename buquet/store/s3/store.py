"""A store in an S3 bucket: AWS, MinIO, SeaweedFS, R2, Ceph or any other with conditional writes."""

import builtins
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from attrs import frozen

from buquet.clock import Clock
from buquet.concurrency.fork import detect_unhooked_fork
from buquet.errors import (
    ConfigurationError,
    StoreError,
    StoreUnclear,
    StoreUnsuitable,
    in_seconds,
)
from buquet.store.base import (
    PAGE,
    BusyStoreUnclear,
    Conflict,
    Listed,
    Stored,
)
from buquet.store.bucket import MAX_KEYS_PER_DELETE, BucketStore, is_committing
from buquet.store.patience import RetryTimer
from buquet.store.s3.client import S3Client, content_md5
from buquet.store.s3.errors import ErrorKind, classify, message_of, retry_after, to_store_error

MAX_THREADS = 1008
"""The default size of the connection pool: one for each thread that a worker may have, and some for
its background threads. Connections are opened as needed, so a high limit costs nothing; with a low
one, some are discarded under load."""

MAX_KEYS_DELETED_ONE_BY_ONE = 3
"""Up to this many keys are deleted one by one. AWS closes the connection after a DeleteObjects, and
a new connection costs three round trips."""

CREDENTIAL_ERRORS = (ErrorKind.STALE_CREDENTIALS, ErrorKind.NO_CREDENTIALS)
"""The errors that a new client may fix: boto3 looks for credentials only when it creates one."""

DIRECTORY_BUCKET_SUFFIXES = ("--x-s3", "--xa-s3")
"""The name suffixes of AWS's directory buckets and their access points."""


class S3Store(BucketStore):
    """A store that keeps its objects in an S3 bucket, under an optional prefix.

    Unless you pass them here, the credentials, region, endpoint and proxies come from boto3's usual
    settings. Obsolete index entries are deleted in bulk, by a commit or listing some seconds later.
    Call `flush` to delete them immediately.

    If you pass your own `client`, it keeps its timeouts (60 seconds by default), so `give_up_after`
    only prevents new requests from starting. Set `max_pool_connections=16` or more, or urllib3
    warns of a full pool during large commits. Your client also needs more CPU time to connect,
    because it parses the CA bundle each time.

    Args:
        bucket: the name of the bucket.
        prefix: the prefix of all keys, for several queues in one bucket.
        client: your own boto3 client, to use for all requests. A child process must not use it
            after a fork.
        session: a boto3 session to make the client with.
        config: a botocore `Config`, for proxies and the like; it overrides buquet's settings,
            except for the retries and `give_up_after`.
        endpoint_url: the server's URL, if you don't use AWS.
        region_name: the region of the bucket.
        threads: how many threads use the store at the same time, which sets the size of the
            connection pool. The default, 1,008, suits any worker.
        give_up_after: how many seconds an operation, such as a submit, waits for an unresponsive
            store before it raises `StoreUnavailable`. The default is about twenty seconds.
        clock: the local clock.
        on_request: called with `get`, `put`, `list` or `delete` for each request sent.
    """

    def __init__(  # noqa: PLR0913 -- one keyword for each setting
        self,
        bucket: str,
        prefix: str = "",
        *,
        client: Any = None,
        session: Any = None,
        config: Any = None,
        endpoint_url: str | None = None,
        region_name: str | None = None,
        threads: int = MAX_THREADS,
        give_up_after: float | timedelta | None = None,
        clock: Clock | None = None,
        on_request: Callable[[str], None] | None = None,
    ) -> None:
        if bucket.endswith(DIRECTORY_BUCKET_SUFFIXES):
            raise ConfigurationError(
                f"{bucket!r} is a directory bucket (S3 Express One Zone). It does not list keys in "
                "order, so workers could not find tasks. Use a general purpose bucket."
            )
        self.bucket = bucket
        self.prefix = f"{prefix.strip('/')}/" if prefix.strip("/") else ""
        self._wants_bare_etags: dict[str, bool] = {}
        """Whether the store needs etags without quotes, by operation, once an `If-Match` has
        succeeded."""
        self.has_left_delete_marker = False
        """Whether a delete has shown that the bucket has versions. That takes no permission. The
        version id of a write would not tell, since R2 sends one without keeping versions."""
        self._new_client = partial(
            S3Client,
            on_request=on_request,
            user_client=client,
            user_session=session,
            config=config,
            endpoint_url=endpoint_url,
            region_name=region_name,
            threads=threads,
            give_up_after=in_seconds(give_up_after),
        )
        super().__init__(give_up_after=give_up_after, clock=clock)

    def _init_process_state(self) -> None:
        super()._init_process_state()
        self._client = self._new_client(clock=self.clock, store_clock=self._store_clock)

    def __repr__(self) -> str:
        return f"<S3Store s3://{self.bucket}/{self.prefix}>"

    @property
    def client(self) -> Any:
        """The boto3 client of this process; made on first use."""
        detect_unhooked_fork()
        return self._client.client_for_user()

    def get(self, key: str, *, unless: str | None = None) -> Stored | None:
        """Return an object, or None if it doesn't exist or its etag equals `unless`."""
        params = {"Key": self.prefix + key}
        expected = [ErrorKind.NO_SUCH_KEY]
        if unless:
            params["IfNoneMatch"] = unless
            expected.append(ErrorKind.NOT_MODIFIED)
        response = self._request("get_object", params, expected=expected)
        if isinstance(response, ErrorKind) or response["ETag"] == unless:
            return None
        return Stored(response["Body"], response["ETag"])

    def put(
        self, key: str, body: bytes, *, if_match: str | None = None, if_absent: bool = False
    ) -> str | Conflict:
        """Write an object, on a condition if one is given; return its new etag.

        A conditional write is sent only once, unless the store asks for another try. After such a
        retry, a `Conflict` may mean that the first try took effect.
        """
        # With the digest, the store refuses a body that was cut short. Without it, SeaweedFS 4.48
        # stores an empty object if the sender dies after the head, and the old object is gone.
        params = {"Key": self.prefix + key, "Body": body, "ContentMD5": content_md5(body)}
        if if_match:
            response = self._request_if_match("put_object", params, if_match)
        elif if_absent:
            params["IfNoneMatch"] = "*"
            response = self._request("put_object", params, expected=[ErrorKind.PRECONDITION_FAILED])
        else:
            response = self._request("put_object", params)
        return Conflict() if isinstance(response, ErrorKind) else str(response["ETag"])

    def delete(self, keys: Iterable[str]) -> None:
        """Delete objects in bulk; missing ones are fine."""
        full_keys = [self.prefix + key for key in keys]
        if len(full_keys) <= MAX_KEYS_DELETED_ONE_BY_ONE:
            self._delete_one_by_one(full_keys)
            return
        for begin in range(0, len(full_keys), MAX_KEYS_PER_DELETE):
            self._delete_in_bulk(full_keys[begin : begin + MAX_KEYS_PER_DELETE])

    def _delete_one_by_one(self, full_keys: Iterable[str]) -> None:
        for key in full_keys:
            self._request("delete_object", {"Key": key}, expected=[ErrorKind.NO_SUCH_KEY])

    def _delete_in_bulk(self, full_keys: Sequence[str]) -> None:
        """Send one DeleteObjects. Keys that fail in it get requests of their own, with retries."""
        bulk = {"Objects": [{"Key": key} for key in full_keys], "Quiet": True}
        errors = self._request("delete_objects", {"Delete": bulk}).get("Errors", [])
        failed_keys = [error.get("Key") for error in errors if error.get("Code") != "NoSuchKey"]
        # An error that names none of the keys may be about any of them.
        are_known = set(failed_keys) <= set(full_keys)
        self._delete_one_by_one(failed_keys if are_known else full_keys)

    def delete_if(self, key: str, etag: str) -> bool:
        """Delete an object if it has this etag; return whether that was so."""
        response = self._request_if_match("delete_object", {"Key": self.prefix + key}, etag)
        return not isinstance(response, ErrorKind)

    def list(self, prefix: str, *, after: str = "", limit: int = PAGE) -> builtins.list[Listed]:
        """Return the keys that start with `prefix` and sort after `after`, in order."""
        self._pending_deletes.flush_if_due()
        if not after.startswith(prefix):  # given such a start, SeaweedFS 4.18 ignores the prefix
            if after > prefix:
                return []
            after = ""
        found: list[Listed] = []
        limit = min(limit, PAGE)
        start = {"StartAfter": self.prefix + after} if after else {}
        tokens: set[str] = set()
        while len(found) < limit:
            params = {"Prefix": self.prefix + prefix, "MaxKeys": limit - len(found)}
            response = self._request("list_objects_v2", params | start)
            page = self._parse_page(response)
            found += [each for each in page if each.key > after]  # a store may not know StartAfter
            if not response.get("IsTruncated"):  # a short page need not be the last
                break
            last = found[-1].key if found else after
            token = response.get("NextContinuationToken")
            if token and token not in tokens:  # a page of delete markers has a token, but no key
                tokens.add(token)
                start["ContinuationToken"] = token
            elif last > after:
                start = {"StartAfter": self.prefix + last}
            else:
                raise StoreUnsuitable(
                    "paging through listings",
                    f"The {self._describe()} reports more keys under {prefix!r} after {after!r}, "
                    "but returns none.",
                )
            after = last
        return found

    def _parse_page(self, response: Mapping[str, Any]) -> Sequence[Listed]:
        try:
            return [
                Listed(listed["Key"][len(self.prefix) :], _to_utc(listed["LastModified"]))
                for listed in response.get("Contents", ())
            ]
        except KeyError as error:
            raise StoreUnsuitable(
                f"{error.args[0]} in listings", f"The {self._describe()} lists objects without it."
            ) from error

    def close(self) -> None:
        """Flush, and close the connections. The store can still be used."""
        self.flush()
        self._client.close()

    def before_fork(self) -> None:
        """Wait until no other thread is making a client."""
        self._client.lock.acquire()

    def after_fork_in_parent(self) -> None:
        """Let other threads create clients again."""
        self._client.lock.release()

    def _request_if_match(self, operation: str, params: dict[str, Any], etag: str) -> Any:
        """Make a request on the condition of an etag, in the form that this store accepts.

        Some Ceph servers send etags in quotes, but match them only without.
        """
        # For a missing object, AWS sends 404, and others 412.
        ask = partial(
            self._request, expected=(ErrorKind.PRECONDITION_FAILED, ErrorKind.NO_SUCH_KEY)
        )
        bare = etag.strip('"')
        wants_bare = self._wants_bare_etags.get(operation)
        response = ask(operation, params | {"IfMatch": bare if wants_bare else etag})
        if response is ErrorKind.PRECONDITION_FAILED and wants_bare is None and bare != etag:
            # Only if the condition holds: another store might ignore a header without quotes.
            wants_bare = self._has_etag(params["Key"], etag)
            if wants_bare:
                response = ask(operation, params | {"IfMatch": bare})
        if not isinstance(response, ErrorKind):
            self._wants_bare_etags[operation] = bool(wants_bare)
        return response

    def _has_etag(self, key: str, etag: str) -> bool:
        try:
            stored = self.get(key.removeprefix(self.prefix))
        except StoreError:  # the caller must hear of the conflict: its own copy may have won
            return False
        return stored is not None and stored.etag == etag

    def _start_retry_timer(self) -> RetryTimer:
        """Start a call's retry timer. boto3 is loaded first, so that its import does not count."""
        detect_unhooked_fork()
        try:
            self._client.get(expects_quick=True)
        except StoreError:
            raise
        except Exception as error:
            raise to_store_error(error, classify(error), self._describe(), "a client") from error
        return super()._start_retry_timer()

    def _request_once(
        self, operation: str, params: dict[str, Any], timer: RetryTimer, *, can_resend: bool
    ) -> Any:
        response = self._client.send(operation, params, timer.timeout(), can_resend=can_resend)
        if response.get("DeleteMarker"):
            self.has_left_delete_marker = True
        return response

    def _request(
        self, operation: str, params: dict[str, Any], *, expected: Sequence[ErrorKind] = ()
    ) -> Any:
        """Make a request, and retry it where that is safe.

        Return boto3's response, or the kind of its error if that is `expected`.
        """
        is_write = operation == "put_object"
        is_conditional = is_write and bool(expected)
        # The caller of a commit checks whether an unclear write took effect, and else repeats it.
        can_resend = not is_conditional or is_committing.get()
        params = {"Bucket": self.bucket, **params}
        timer = self._start_retry_timer()
        is_renewed = False
        unclear: type[StoreUnclear] | None = None
        while True:
            try:
                return self._request_once(operation, params, timer, can_resend=can_resend)
            except StoreError as error:  # malformed credentials: the next call may find others
                self._client.renew_credentials()
                if unclear:
                    raise unclear(f"A write got no clear response, and then: {error}") from error
                raise
            except Exception as error:
                kind = classify(error, is_sent=self._client.hooks.is_sent)
                if kind in expected:
                    return kind
                unclear = _unclear_error_class(kind, unclear) if is_write else None
                tries = 0 if is_conditional and unclear is StoreUnclear else kind.value.tries
                if kind in CREDENTIAL_ERRORS and not is_renewed:
                    self._client.renew_credentials()
                    is_renewed = True
                elif not (tries and timer.wait(tries, at_least=retry_after(error))):
                    if is_conditional and kind is ErrorKind.CONCURRENT_WRITE:
                        unclear = StoreUnclear
                    feature = "conditional writes" if is_conditional else operation
                    place = self._describe()
                    raise to_store_error(error, kind, place, feature, unclear=unclear) from error

    def _describe(self) -> str:
        return f"bucket {self.bucket!r} ({self._client.describe_endpoint()})"


def _unclear_error_class(
    kind: ErrorKind, before: type[StoreUnclear] | None
) -> type[StoreUnclear] | None:
    """Return the `StoreUnclear` class to raise if a failed write may have taken effect; else None.

    `kind` is the error of this try, and `before` the result of this function for earlier tries.
    """
    if kind is ErrorKind.BROKEN:
        return StoreUnclear
    return before or (BusyStoreUnclear if kind is ErrorKind.OVERLOADED else None)


def _to_utc(moment: datetime) -> datetime:
    """Convert a store's timestamp to UTC. Without a zone, it is in UTC already."""
    return moment.astimezone(UTC) if moment.tzinfo else moment.replace(tzinfo=UTC)


@frozen
class BucketSettings:
    """A bucket's versioning and lifecycle settings, which are read only to advise the user.

    A setting that can't be read is None.
    """

    region: str | None
    endpoint: str
    versioning: str | None
    """`Enabled`, `Suspended`, or empty if it was never enabled."""
    rules: tuple[dict[str, Any], ...] | None
    """The lifecycle rules that are enabled, as S3 gives them."""
    failure: str
    """Why a setting is None, if the store or the network failed; otherwise empty."""


def read_settings(store: S3Store) -> BucketSettings:
    """Look up the settings of a bucket."""
    client = store.client
    failures = []

    def ask(operation: Callable[..., Any]) -> Any:
        try:
            return operation(Bucket=store.bucket)
        except Exception as error:  # noqa: BLE001 -- the settings are only advice
            if classify(error, is_sent=True).value.tries:
                failures.append(message_of(error))
            return {} if "NoSuchLifecycleConfiguration" in str(error) else None

    versions = ask(client.get_bucket_versioning)
    lifecycle = ask(client.get_bucket_lifecycle_configuration)
    rules = None
    if lifecycle is not None:
        rules = tuple(
            rule for rule in lifecycle.get("Rules", ()) if rule.get("Status") == "Enabled"
        )
    return BucketSettings(
        region=client.meta.region_name,
        endpoint=client.meta.endpoint_url,
        versioning=None if versions is None else versions.get("Status", ""),
        rules=rules,
        failure=failures[-1] if failures else "",
    )
