"""A store in an S3 bucket: AWS, MinIO, SeaweedFS, R2, Ceph or any other with conditional writes."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from attrs import frozen

from buquet.clock import Clock, SystemClock
from buquet.concurrency.fork import Forkable, notice_fork, watch_forks
from buquet.errors import (
    ConfigurationError,
    StoreError,
    StoreUnavailable,
    StoreUnclear,
    StoreUnsuitable,
    in_seconds,
)
from buquet.store.base import (
    PAGE,
    BusyStoreUnclear,
    Change,
    Conflict,
    Listed,
    Store,
    Stored,
    commit_in_steps,
)
from buquet.store.patience import RetryTimer, is_in_operation
from buquet.store.s3.client import S3Client, content_md5
from buquet.store.s3.errors import ErrorKind, classify, message_of, retry_after, to_store_error

logger = logging.getLogger(__name__)

DROP_AFTER = 1.0
"""How many seconds a dropped key waits, so that others are deleted with it."""

MAX_THREADS = 1008
"""One connection for each thread that a worker may have, and some for its services. They are
opened as needed, so a high limit costs nothing; with a low one, some are discarded under load."""

BULK = 1000
"""How many keys one DeleteObjects takes."""

FEW = 3
"""Up to this many keys are deleted one by one. AWS closes the connection after a DeleteObjects, and
a new connection costs three round trips."""

MISSING_KEY = "locks/none"
"""A key that does not exist. Reading it tells the time, and needs only the right to read."""

CREDENTIAL_ERRORS = (ErrorKind.STALE_CREDENTIALS, ErrorKind.NO_CREDENTIALS)
"""The errors that a new client may fix: boto3 looks for credentials only when it creates one."""

DIRECTORY_BUCKETS = ("--x-s3", "--xa-s3")
"""The name suffixes of AWS's directory buckets and their access points."""


class S3Store(Store, Forkable):
    """Objects in a bucket, all under an optional prefix.

    Credentials, region, endpoint and proxies come from boto3's own chain, unless they are given
    here. Commits delete what they drop in bulk, within a second or so of the next commit or
    listing; `flush` does it at once.

    Args:
        bucket: the name of the bucket.
        prefix: what all keys begin with, for several queues in one bucket.
        client: a ready boto3 client, used for everything. After a fork the child must not use it.
        session: a boto3 session to make the client with.
        config: a botocore `Config`, for proxies and the like; it wins over the settings made here,
            but for the retries and `give_up_after`.
        endpoint_url: where the store is, if it is not AWS.
        region_name: the region of the bucket.
        threads: how many threads use the store at the same time.
        give_up_after: how many seconds an operation, such as a submit, waits for a store that does
            not answer. Then it raises `StoreUnavailable`. The default is about twenty.
        clock: the local clock.
        on_request: called with `get`, `put`, `list` or `delete` for each request sent.
    """

    has_connections = True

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
        if bucket.endswith(DIRECTORY_BUCKETS):
            raise ConfigurationError(
                f"{bucket!r} is a directory bucket (S3 Express One Zone). It does not list keys in "
                "order, so workers could not find tasks. Use a general purpose bucket."
            )
        self.clock: Clock = clock or SystemClock()
        self.bucket = bucket
        self.prefix = f"{prefix.strip('/')}/" if prefix.strip("/") else ""
        self.give_up_after = in_seconds(give_up_after)
        self._wants_bare_etags: dict[str, bool] = {}
        """Whether the store needs etags without quotes, by operation, once an `If-Match` has
        succeeded."""
        self._new_client = partial(
            S3Client,
            clock=self.clock,
            on_request=on_request,
            user_client=client,
            user_session=session,
            config=config,
            endpoint_url=endpoint_url,
            region_name=region_name,
            threads=threads,
            give_up_after=self.give_up_after,
        )
        self._begin()
        watch_forks(self)

    def _begin(self) -> None:
        """Set up the state that a forked child must not share: client, locks and dropped keys."""
        self._client = self._new_client()
        self._local = threading.local()
        self._drops = PendingDeletes(self.delete, self.clock)
        self._time_lock = threading.Lock()
        self._time_problem: StoreError | None = None
        self._unresolved_jump: float | None = None

    def __repr__(self) -> str:
        return f"<S3Store s3://{self.bucket}/{self.prefix}>"

    @property
    def client(self) -> Any:
        """The boto3 client of this process; made on first use."""
        notice_fork()
        return self._client.hand_out()

    def get(self, key: str, *, unless: str | None = None) -> Stored | None:
        """Read an object; None if there is none, or if its etag is `unless`."""
        params, expected = {"Key": self.prefix + key}, [ErrorKind.NO_SUCH_KEY]
        if unless:
            params["IfNoneMatch"] = unless
            expected.append(ErrorKind.NOT_MODIFIED)
        answer = self._request("get_object", params, expected=expected)
        if isinstance(answer, ErrorKind) or answer["ETag"] == unless:
            return None
        return Stored(answer["Body"], answer["ETag"])

    def put(
        self, key: str, body: bytes, *, if_match: str | None = None, if_absent: bool = False
    ) -> str | Conflict:
        """Write an object, on a condition if one is given; return its new etag.

        A conditional write is sent once, unless the store asks for another try. Then a `Conflict`
        may be with its own first copy.
        """
        # With the digest, the store refuses a body that was cut short. Without it, SeaweedFS 4.48
        # stores an empty object if the sender dies after the head, and the old object is gone.
        params = {"Key": self.prefix + key, "Body": body, "ContentMD5": content_md5(body)}
        if if_match:
            answer = self._request_if_match("put_object", params, if_match)
        elif if_absent:
            params["IfNoneMatch"] = "*"
            answer = self._request("put_object", params, expected=[ErrorKind.PRECONDITION_FAILED])
        else:
            answer = self._request("put_object", params)
        return Conflict() if isinstance(answer, ErrorKind) else str(answer["ETag"])

    def commit(self, change: Change) -> str | Conflict:
        """Add the entries, put the object on its condition, and drop the entries soon."""
        self._local.is_committing = True
        try:
            etag = commit_in_steps(self, change, self._drops.add)
        finally:
            self._local.is_committing = False
        self._drops.flush_if_due()
        return etag

    def delete(self, keys: Iterable[str]) -> None:
        """Delete objects in bulk; missing ones are fine."""
        objects = [{"Key": self.prefix + key} for key in keys]
        if len(objects) <= FEW:
            for each in objects:
                self._request("delete_object", each, expected=[ErrorKind.NO_SUCH_KEY])
            return
        for begin in range(0, len(objects), BULK):
            bulk = {"Objects": objects[begin : begin + BULK], "Quiet": True}
            answer = self._request("delete_objects", {"Delete": bulk})
            self._check_deleted(answer.get("Errors", []))

    def delete_if(self, key: str, etag: str) -> bool:
        """Delete an object if it has this etag; return whether that was so."""
        answer = self._request_if_match("delete_object", {"Key": self.prefix + key}, etag)
        return not isinstance(answer, ErrorKind)

    def list(self, prefix: str, *, after: str = "", limit: int = PAGE) -> list[Listed]:
        """Return the keys that start with `prefix` and sort after `after`, in order."""
        self._drops.flush_if_due()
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
            answer = self._request("list_objects_v2", params | start)
            try:
                page = [
                    Listed(each["Key"][len(self.prefix) :], _in_utc(each["LastModified"]))
                    for each in answer.get("Contents", ())
                ]
            except KeyError as error:
                raise StoreUnsuitable(
                    f"{error.args[0]} in listings",
                    f"The {self._where()} lists objects without it.",
                ) from error
            found += [each for each in page if each.key > after]  # a store may not know StartAfter
            if not answer.get("IsTruncated"):  # a short page need not be the last
                break
            last = found[-1].key if found else after
            token = answer.get("NextContinuationToken")
            if token and token not in tokens:  # a page of delete markers has a token, but no key
                tokens.add(token)
                start["ContinuationToken"] = token
            elif last > after:
                start = {"StartAfter": self.prefix + last}
            else:
                raise StoreUnsuitable(
                    "paging through listings",
                    f"The {self._where()} reports more keys under {prefix!r} after {after!r}, but "
                    "returns none.",
                )
            after = last
        return found

    def now(self) -> datetime:
        """Return the store's time. It asks at first, and after a jump of the wall clock.

        If that fails after a jump, an operation fails with it. Other callers, such as the loops of
        a worker, get the time as it was known before, until any request has a response.
        """
        clock = self._client.hooks.store_clock
        if clock.is_synced:
            return clock.now()
        jump = clock.jumped_at
        if jump is None or is_in_operation():
            self._learn_time()
        elif jump != self._unresolved_jump:
            try:
                self._learn_time()
            except StoreError:
                self._unresolved_jump = jump
        return clock.now()

    def latest(self) -> datetime:
        """Return the latest time that the store's clock may show."""
        self.now()
        return self._client.hooks.store_clock.latest()

    def _learn_time(self) -> None:
        seen = self._time_problem
        self._patience()  # the wait for another thread counts, too
        with self._time_lock:
            if self._time_problem is not None and self._time_problem is not seen:
                raise self._time_problem  # another thread has just failed
            try:
                while not self._client.hooks.store_clock.is_synced:
                    self.get(MISSING_KEY)
            except StoreError as error:
                self._time_problem = error
                raise

    def flush(self) -> None:
        """Delete the dropped entries whose deletion is still pending."""
        self._drops.flush()

    def close(self) -> None:
        """Flush, and close the connections. The store can still be used."""
        self.flush()
        self._client.close()

    def before_fork(self) -> None:
        """Wait until no other thread is making a client."""
        self._client.lock.acquire()

    def after_fork_in_parent(self) -> None:
        """Resume."""
        self._client.lock.release()

    def after_fork_in_child(self) -> None:
        """Start anew."""
        self._begin()

    def _request_if_match(self, operation: str, params: dict[str, Any], etag: str) -> Any:
        """Make a request on the condition of an etag, in the form that this store accepts.

        Some Ceph servers send etags in quotes, but match them only without.
        """
        # For a missing object, AWS sends 404, and others 412.
        ask = partial(
            self._request, expected=(ErrorKind.PRECONDITION_FAILED, ErrorKind.NO_SUCH_KEY)
        )
        bare, wants_bare = etag.strip('"'), self._wants_bare_etags.get(operation)
        answer = ask(operation, params | {"IfMatch": bare if wants_bare else etag})
        if answer is ErrorKind.PRECONDITION_FAILED and wants_bare is None and bare != etag:
            # Only if the condition holds: another store might ignore a header without quotes.
            wants_bare = self._has_etag(params["Key"], etag)
            if wants_bare:
                answer = ask(operation, params | {"IfMatch": bare})
        if not isinstance(answer, ErrorKind):
            self._wants_bare_etags[operation] = bool(wants_bare)
        return answer

    def _has_etag(self, key: str, etag: str) -> bool:
        try:
            stored = self.get(key.removeprefix(self.prefix))
        except StoreError:  # the caller must hear of the conflict: its own copy may have won
            return False
        return stored is not None and stored.etag == etag

    def _patience(self) -> RetryTimer:
        """Start a call's retry timer. boto3 is loaded first, so that its import does not count."""
        notice_fork()
        try:
            self._client.get(expects_quick=True)
        except StoreError:
            raise
        except Exception as error:
            raise to_store_error(error, classify(error), self._where(), "a client") from error
        patience = RetryTimer(self.clock, self.give_up_after)
        if patience.is_over:
            raise StoreUnavailable(
                f"The {self._where()} took more than {self.give_up_after} seconds for one "
                "operation. Try again later, or raise give_up_after."
            )
        return patience

    def _request(
        self, operation: str, params: dict[str, Any], *, expected: Sequence[ErrorKind] = ()
    ) -> Any:
        """Make a request, and retry it where that is safe.

        Return boto3's response, or the kind of its error if that is `expected`.
        """
        is_write = operation == "put_object"
        is_conditional = is_write and bool(expected)
        # Whoever commits finds out what became of an unclear write, and sends it again.
        is_repeatable = not is_conditional or getattr(self._local, "is_committing", False)
        params = {"Bucket": self.bucket, **params}
        patience = self._patience()
        is_renewed = False
        unclear: type[StoreUnclear] | None = None
        while True:
            try:
                return self._client.send(
                    operation, params, patience.timeout(), is_repeatable=is_repeatable
                )
            except StoreError as error:  # malformed credentials: the next call may find others
                self._client.renew_credentials()
                if unclear:
                    raise unclear(f"A write got no clear response, and then: {error}") from error
                raise
            except Exception as error:
                kind = classify(error, is_sent=self._client.hooks.is_sent)
                if kind in expected:
                    return kind
                unclear = _unclear_after(kind, unclear) if is_write else None
                tries = 0 if is_conditional and unclear is StoreUnclear else kind.value.tries
                if kind in CREDENTIAL_ERRORS and not is_renewed:
                    self._client.renew_credentials()
                    is_renewed = True
                elif not (tries and patience.wait(tries, at_least=retry_after(error))):
                    if is_conditional and kind is ErrorKind.CONCURRENT_WRITE:
                        unclear = StoreUnclear
                    feature = "conditional writes" if is_conditional else operation
                    place = self._where()
                    raise to_store_error(error, kind, place, feature, unclear=unclear) from error

    def _check_deleted(self, undeleted: Sequence[Any]) -> None:
        """Raise the error of the first key that a bulk delete has not deleted."""
        from botocore.exceptions import ClientError

        for each in undeleted:
            error = ClientError({"Error": each}, "DeleteObjects")
            kind = classify(error)
            if kind is not ErrorKind.NO_SUCH_KEY:
                raise to_store_error(error, kind, self._where(), "delete_objects") from error

    def _where(self) -> str:
        return f"bucket {self.bucket!r} ({self._client.describe_endpoint()})"


def _unclear_after(kind: ErrorKind, before: type[StoreUnclear] | None) -> type[StoreUnclear] | None:
    """Return the kind of error of a write, if this try or an earlier one may have taken effect."""
    if kind is ErrorKind.BROKEN:
        return StoreUnclear
    return before or (BusyStoreUnclear if kind is ErrorKind.OVERLOADED else None)


def _in_utc(moment: datetime) -> datetime:
    """Convert a time that a store gave; one without a zone is in UTC, as all times of S3."""
    return moment.astimezone(UTC) if moment.tzinfo else moment.replace(tzinfo=UTC)


class PendingDeletes:
    """Keys that commits have dropped, waiting to be deleted in bulk.

    They may be lost, with the process or by a failing store: a worker or sweeper that finds a key
    that is left over deletes it. So nothing is raised here.
    """

    def __init__(self, delete: Callable[[Sequence[str]], None], clock: Clock) -> None:
        self._delete = delete
        self._clock = clock
        self._lock = threading.Lock()
        self._keys: list[str] = []
        self._due = 0.0

    def add(self, keys: Sequence[str]) -> None:
        """Delete keys soon."""
        with self._lock:
            if not self._keys:
                self._due = self._clock.monotonic() + DROP_AFTER
            self._keys += keys

    def flush_if_due(self) -> None:
        """Delete the keys if the oldest has waited long enough, or if they fill a request."""
        if self._keys and (len(self._keys) >= BULK or self._clock.monotonic() >= self._due):
            self.flush()

    def flush(self) -> None:
        """Delete the waiting keys now."""
        with self._lock:
            keys, self._keys = self._keys, []
        try:
            self._delete(keys)
        except StoreError as error:
            logger.warning(
                "Old entries could not be deleted (%d). A sweep will do it: %s",
                len(keys),
                error,
            )


@frozen
class BucketSettings:
    """A bucket's settings, for advice only. A setting that can't be read is None."""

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
    client, failures = store.client, [""]

    def ask(operation: Callable[..., Any]) -> Any:
        try:
            return operation(Bucket=store.bucket)
        except Exception as error:  # noqa: BLE001 -- whatever it is, nothing rests on it
            if classify(error, is_sent=True).value.tries:
                failures.append(message_of(error))
            return {} if "NoSuchLifecycleConfiguration" in str(error) else None

    versions = ask(client.get_bucket_versioning)
    lifecycle = ask(client.get_bucket_lifecycle_configuration)
    return BucketSettings(
        region=client.meta.region_name,
        endpoint=client.meta.endpoint_url,
        versioning=None if versions is None else versions.get("Status", ""),
        rules=None
        if lifecycle is None
        else tuple(rule for rule in lifecycle.get("Rules", ()) if rule.get("Status") == "Enabled"),
        failure=failures[-1],
    )
