"""The store. It makes its own retries, since the SDK would also repeat conditional writes."""

import logging
import os
import re
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from email.utils import parsedate_to_datetime
from functools import partial
from typing import Any

import requests
from azure.core import MatchConditions
from azure.core.exceptions import AzureError, ServiceResponseError
from azure.storage.blob import ContainerClient
from requests.adapters import HTTPAdapter

from buquet import ConfigurationError, StoreUnavailable, StoreUnclear
from buquet.store import PAGE, BucketStore, Conflict, Listed, Stored
from buquet_azure.errors import is_unmet_condition, to_store_error

URL = re.compile(r"az://(?P<container>[a-z0-9-]{3,63})(?P<prefix>(/[\w-]+(\.[\w-]+)*)*)/?")

MAX_CONNECTIONS = 1008
"""One for each thread that a worker may have. They are opened as needed."""

MAX_OBJECT_BYTES = 2**30
"""More than any object has, so that the SDK reads and writes each with a single request."""

DELETE_THREADS = 8

sdk_logger = logging.getLogger("buquet_azure.requests")
sdk_logger.setLevel(logging.WARNING)  # or a worker would log each request and its response


class AzureStore(BucketStore):
    """The blobs of a container, all under an optional prefix.

    Args:
        url: `az://container/prefix`.
        connection_string: the account and its key; AZURE_STORAGE_CONNECTION_STRING by default.
        account_url: the account's address, instead of a connection string.
        credential: anything that the SDK's `ContainerClient` takes as such.
    """

    def __init__(
        self,
        url: str,
        *,
        connection_string: str | None = None,
        account_url: str | None = None,
        credential: Any = None,
        **options: Any,
    ) -> None:
        place = URL.fullmatch(url)
        if place is None:
            raise ConfigurationError("Write it as az://container/prefix.")
        connection_string = connection_string or os.environ.get("AZURE_STORAGE_CONNECTION_STRING")
        account = account_url or connection_string
        if not account:
            raise ConfigurationError(
                "Set AZURE_STORAGE_CONNECTION_STRING, or pass account_url and credential."
            )
        super().__init__(**options)
        open_container = ContainerClient if account_url else ContainerClient.from_connection_string
        self._open_container = partial(open_container, account, place["container"], credential)
        self._prefix = f"{place['prefix']}/".lstrip("/")
        # It has the account. Its query would be a signature.
        self.unique_url: str = self.client.url.partition("?")[0] + place["prefix"]

    def create_client(self) -> ContainerClient:
        session = requests.Session()
        session.hooks["response"].append(self._note_date)
        for scheme in ("http://", "https://"):
            session.mount(scheme, HTTPAdapter(pool_maxsize=MAX_CONNECTIONS))
        return self._open_container(
            session=session,
            retry_total=0,
            logger=sdk_logger,
            max_single_get_size=MAX_OBJECT_BYTES,
            max_single_put_size=MAX_OBJECT_BYTES,
        )

    def _note_date(self, response: requests.Response, **_: Any) -> None:
        if date := response.headers.get("Date"):
            self.note_server_time(parsedate_to_datetime(date), response.elapsed)

    def get(self, key: str, *, unless: str | None = None) -> Stored | None:
        blob = self.client.get_blob_client(self._prefix + key)
        condition = _condition(unless, MatchConditions.IfModified)

        def read(**timeouts: float) -> Stored:
            download = blob.download_blob(**condition, **timeouts)
            if download.size:
                return Stored(download.readall(), download.properties.etag)
            # The SDK asks twice for an empty blob, and may pair no body with a newer etag.
            properties = blob.get_blob_properties(**timeouts)
            if properties.size:
                raise ServiceResponseError("The blob has changed during the read.")
            return Stored(b"", properties.etag)

        return self._send("get", read)

    def put(
        self, key: str, body: bytes, *, if_match: str | None = None, if_absent: bool = False
    ) -> str | Conflict:
        write = partial(
            self.client.get_blob_client(self._prefix + key).upload_blob,
            body,
            overwrite=not if_absent,
            validate_content=True,  # so that the server refuses a body that was cut short
            **_condition(if_match, MatchConditions.IfNotModified),
        )
        response = self._send("put", write, may_repeat=not (if_match or if_absent))
        return Conflict() if response is None else str(response["etag"])

    def delete_if(self, key: str, etag: str | None) -> bool:
        def delete(**timeouts: float) -> bool:
            condition = _condition(etag, MatchConditions.IfNotModified)
            self.client.delete_blob(self._prefix + key, **condition, **timeouts)
            return True

        return bool(self._send("delete", delete))

    def delete(self, keys: Iterable[str]) -> None:
        context = copy_context()  # it has the deadline of `give_up_after`
        keys = tuple(keys)

        def delete_key(key: str) -> None:
            context.copy().run(self.delete_if, key, None)

        try:
            with ThreadPoolExecutor(DELETE_THREADS) as pool:
                tuple(pool.map(delete_key, keys))
        except RuntimeError:  # Python is exiting, and starts no more threads
            for key in keys:
                delete_key(key)

    def list(self, prefix: str, *, after: str = "", limit: int = PAGE) -> list[Listed]:
        if after > prefix and not after.startswith(prefix):
            return []
        start = self._prefix + after if after > prefix else None

        def read_page(token: str | None, **timeouts: float) -> tuple[Sequence[Any], str | None]:
            # One more than the limit, since Azure also lists the start.
            blobs = self.client.list_blobs(
                self._prefix + prefix, start_from=start, results_per_page=limit + 1, **timeouts
            )
            pages = blobs.by_page(token)
            return tuple(next(pages)), pages.continuation_token

        found: list[Listed] = []
        token = None
        while len(found) < limit:
            blobs, token = self._send("list", partial(read_page, token)) or ((), None)
            for blob in blobs:
                key = blob.name.removeprefix(self._prefix)
                if key > after:
                    found.append(Listed(key, blob.last_modified))
            if not token:  # a short page need not be the last
                break
        return found[:limit]

    def _send[T](
        self, request: str, call: Callable[..., T], *, may_repeat: bool = True
    ) -> T | None:
        """Make a request. Return None if the blob is missing, or does not meet the condition."""
        failures = []
        for timeout in self.try_timeouts(request):
            try:
                return call(connection_timeout=timeout, read_timeout=timeout)
            except AzureError as error:
                if is_unmet_condition(error):
                    return None
                failures.append(to_store_error(error, self.unique_url))
            if not (may_repeat and isinstance(failures[-1], StoreUnavailable)):
                break
        if request == "put" and isinstance(failures[0], StoreUnavailable):
            raise StoreUnclear(f"A write may or may not have taken effect. {failures[-1]}")
        raise failures[-1]


def _condition(etag: str | None, kind: MatchConditions) -> dict[str, Any]:
    return {"etag": etag, "match_condition": kind} if etag else {}
