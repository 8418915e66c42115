"""The boto3 client of a store.

boto3 is imported here and in the modules that this one uses on first use: that takes half a second.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from weakref import finalize

from attrs import define, field, frozen

from buquet.clock import Clock
from buquet.errors import ConfigurationError, StoreMisconfigured
from buquet.store.s3.wire import Wire

STALLED_AFTER = 2.0
"""Seconds of silence after which a small request is sent again."""

QUICK = 1.0
"""The most seconds that a quick response takes."""

SMALL = 512_000
"""The most bytes in a small request."""


CONNECT_TIMEOUT = 5
READ_TIMEOUT = 10


def first_timeout(timeout: float | None) -> float | None:
    """Shorten the timeout of a try, if that leaves as much time for the next."""
    return STALLED_AFTER if timeout is None or timeout >= 2 * STALLED_AFTER else timeout


class Stalls:
    """Remembers which requests were slow, to tell a stalled request from a slow store.

    AWS advises to send a request of under 512 KB again after two seconds, on a new connection. On a
    store that always takes longer, that would double every request. So a try is cut short only
    while responses come quickly.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._was_last_slow = False
        # By thread, or the quick responses of others could cut every try of a slow request short.
        self._local = threading.local()

    def expects_quick(self, operation: str, params: dict[str, Any]) -> bool:
        """Return whether a request is small, and neither the last one nor its class was slow."""
        is_small = len(params.get("Body", b"")) <= SMALL and operation != "delete_objects"
        was_slow = self._was_last_slow or getattr(
            self._local, _latency_class(operation, params), False
        )
        return is_small and not was_slow

    @contextmanager
    def timing(self, operation: str, params: dict[str, Any]) -> Iterator[None]:
        """Record whether a try was slow."""
        begun = self._clock.monotonic()
        try:
            yield
        finally:
            is_slow = self._was_last_slow = self._clock.monotonic() - begun > QUICK
            setattr(self._local, _latency_class(operation, params), is_slow)


def _latency_class(operation: str, params: dict[str, Any]) -> str:
    """Conditional writes are a class of their own: on some stores they wait for each other."""
    return f"{operation}_if" if params.keys() & {"IfMatch", "IfNoneMatch"} else operation


def _refuse_password(endpoint: str | None) -> None:
    """Refuse an endpoint with a password: it has no effect, and errors and logs would show it."""
    if endpoint is not None and "@" in endpoint:
        raise StoreMisconfigured(
            "The endpoint has a user or a password before an '@'. Remove them: credentials come "
            "from boto3's usual sources, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."
        )


@frozen
class ClientSettings:
    """The arguments of `S3Store` that configure its boto3 client."""

    session: Any
    config: Any
    endpoint_url: str | None
    region_name: str | None
    threads: int
    give_up_after: float | None

    @property
    def longest_timeout(self) -> float:
        """The client's own longest timeout, in seconds. A higher cap has no effect."""
        if self.config is None:
            return READ_TIMEOUT
        given = (self.config.connect_timeout, self.config.read_timeout)
        return float(max(READ_TIMEOUT, *(each or math.inf for each in given)))


@define(eq=False)
class S3Client:
    """The boto3 client of a process: made on first use, or passed in by the user.

    boto3 sets timeouts per client, not per request. So a request that may take long, or is close to
    its deadline, goes through another client of the same session.
    """

    wire: Wire
    _stalls: Stalls
    _given: Any
    _settings: ClientSettings
    lock: Any = field(factory=threading.RLock, init=False)  # a signal handler may use the store
    """Held while a client is made."""
    _local: threading.local = field(factory=threading.local, init=False)
    _session: Any = field(default=None, init=False)
    _clients: dict[float | None, Any] = field(factory=dict, init=False)
    """The boto3 clients, by the cap on their timeouts."""
    _is_handed_out: bool = field(default=False, init=False)

    def __attrs_post_init__(self) -> None:
        if self._given is not None:
            if not hasattr(self._given, "get_object"):
                raise ConfigurationError(
                    f"client must be created with boto3.client('s3'), not {self._given!r}."
                )
            # It outlives the store, even if nobody closes that.
            finalize(self, self.wire.detach, self._given).atexit = False

    def __call__(
        self, operation: str, params: dict[str, Any], timeout: float | None, *, may_cut: bool
    ) -> Any:
        """Make one call. With `may_cut`, it times out early if it stalls."""
        is_hasty = may_cut and self._stalls.expects_quick(operation, params)
        with self.wire.watching():
            client = self._local.client = self.current(timeout, is_hasty=is_hasty)
            with self._stalls.timing(operation, params):
                answer = getattr(client, operation)(**params)
            if "Body" in answer:
                answer["Body"] = answer["Body"].read()
            return answer

    def hand_out(self) -> Any:
        """Return the client with the full timeouts, and prefer it from now on: it may get hooks."""
        self._is_handed_out = True
        return self.current()

    def current(self, timeout: float | None = None, *, is_hasty: bool = False) -> Any:
        """Return a boto3 client. Unless the user gave it, it waits at most `timeout` seconds."""
        timeout = timeout or self._settings.give_up_after
        if is_hasty and not self._is_handed_out:
            timeout = first_timeout(timeout)
        if self._given or (timeout and timeout >= self._settings.longest_timeout):
            timeout = None
        with self.lock:  # sessions are not thread-safe
            client = self._clients.get(timeout)
            if client is None:
                client = self._given or self._make(timeout)
                self.wire.attach(client)
                self._clients[timeout] = client
            return client

    def _make(self, timeout: float | None) -> Any:
        import boto3

        if not self._clients:  # not the default session: it is the caller's, and not thread-safe
            self._session = self._settings.session or boto3.Session()
        return _new_client(self._session, self._settings, timeout)

    def renew(self) -> None:
        """Look for credentials again, unless another thread has done so since our last call."""
        with self.lock:
            used = getattr(self._local, "client", None)
            if self._given is None and used in self._clients.values():
                self._clients = {}

    def where(self) -> str:
        """Return the region and the endpoint, for messages."""
        with self.lock:
            client = next(iter(self._clients.values()), None)
        if client is None:
            return "no connection yet"
        return f"region {client.meta.region_name!r}, endpoint {client.meta.endpoint_url!r}"

    def close(self) -> None:
        """Close the connections."""
        with self.lock:
            clients, self._clients = self._clients, {}
        for client in clients.values():
            self.wire.detach(client)
            if self._given is None:
                client.close()


def _new_client(session: Any, settings: ClientSettings, timeout: float | None) -> Any:
    from botocore.config import Config

    ours = Config(
        connect_timeout=CONNECT_TIMEOUT,
        read_timeout=READ_TIMEOUT,
        max_pool_connections=settings.threads,
        # Older stores don't know the checksums that botocore likes to add.
        request_checksum_calculation="when_required",
        response_checksum_validation="when_required",
    )
    # A conditional write that is sent twice may lose against its own first copy. So botocore never
    # retries; `S3Store` does, where it is safe.
    once = Config(retries={"total_max_attempts": 1, "mode": "standard"})
    merged: Any = ours.merge(settings.config or Config()).merge(once)
    if timeout is not None:
        capped = Config(
            connect_timeout=min(merged.connect_timeout or timeout, timeout),
            read_timeout=min(merged.read_timeout or timeout, timeout),
        )
        merged = merged.merge(capped)
    _refuse_password(settings.endpoint_url)
    try:
        client = session.client(
            "s3",
            region_name=settings.region_name,
            endpoint_url=settings.endpoint_url,
            config=merged,
        )
    except ValueError as error:  # perhaps about an endpoint that is not a URL
        _refuse_password(str(error))
        raise
    _refuse_password(client.meta.endpoint_url)  # it may come from the environment
    return client
