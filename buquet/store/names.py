"""Names a store, for messages and to tell it from others, without showing a credential."""

import re
from contextlib import suppress
from pathlib import Path, PurePath
from typing import Any, cast
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit

from buquet.errors import ConfigurationError
from buquet.store.base import Store
lazy from buquet.store.memory import MemoryStore

OMISSION = "…"
"""Stands for what a name leaves out. Several stores may have the same such name."""

PLUGIN_URL_ATTRIBUTE = "_buquet_url"
"""The attribute in which a plug-in's store keeps the URL that opened it."""

_PLAIN_URL = re.compile(r"sqlite:///|s3://[\w.-]+/|[\w+.-]+:///[^?]*$")
"""The start of a URL whose path may hold an @ or a question mark, but no credential."""

_URL_PARTS = re.compile(
    r"(?P<scheme>[\w+.-]+://)?((?P<login>.*)@)?(?P<place>[^?]*)(\?(?P<query>.*))?", re.DOTALL
)

_KEYWORDS_WITH_PASSWORD = re.compile(r"(?![^=]*:).*?password\s*=", re.IGNORECASE | re.DOTALL)
"""The start of a database's connection string, such as `host=db password=`, which isn't a URL."""

_URL_IN_TEXT = re.compile(r"(?<![\w+.-])[\w+.-]+://[^\s']*[^\s'.,?)]")

_ADDRESS_PARAMETERS = ("host", "port", "dbname", "service", "table")
"""The parameters of a PostgreSQL URL that choose a queue."""


def url_of(store: Store) -> str:
    """Return the URL that names a store. It may not suffice to open it: see `full_url_of`."""
    # The types are checked, since a mock or a wrapper may have an attribute of every name.
    url = getattr(store, "unique_url", None) or getattr(store, PLUGIN_URL_ATTRIBUTE, None)
    if isinstance(url, str):
        return redacted(url).rstrip("/")
    if isinstance(path := getattr(store, "path", None), (str, PurePath)):
        return f"sqlite:///{path}"
    if isinstance(bucket := getattr(store, "bucket", None), str):
        return f"s3://{bucket}/{getattr(store, 'prefix', '')}".rstrip("/")
    return "memory:" if isinstance(store, MemoryStore) else f"{type(store).__name__}:{OMISSION}"


def full_url_of(store: Store) -> str:
    """Return the URL that opens a store again. It may hold a credential, so never show it."""
    url = getattr(store, PLUGIN_URL_ATTRIBUTE, None)
    return url if isinstance(url, str) else url_of(store)


def address_of(store: Store) -> str:
    """Return a text that is equal in all processes that use a store, and shows no credential.

    Unlike `url_of`, it includes an S3 endpoint and a table, and leaves out how a process logs in.
    """
    url = url_of(store)
    if url.startswith("sqlite:///"):  # each release's directory may link to one shared file
        return f"sqlite:///{Path(url.removeprefix('sqlite:///')).resolve()}"
    if url.startswith("s3://"):
        with suppress(AttributeError, NotImplementedError):  # a custom bucket has no boto3 client
            endpoint = urlsplit(cast(Any, store).client.meta.endpoint_url).netloc
            return url if ".amazonaws." in endpoint else f"{url}?endpoint={endpoint}"
    parts = _split(full_url_of(store))
    if parts["scheme"] not in ("postgresql://", "postgres://") or "?" in parts["login"]:
        return url
    place = re.sub(r":5432\b", "", parts["place"]).rstrip("/")
    query = sorted(pair for pair in parse_qsl(parts["query"]) if pair[0] in _ADDRESS_PARAMETERS)
    return f"postgresql://{place}?{urlencode(query)}".rstrip("?")


def redacted(url: str) -> str:
    """Return a URL without its user, password and query."""
    if _PLAIN_URL.match(url):
        return url
    if keywords := _KEYWORDS_WITH_PASSWORD.match(url):
        return keywords[0] + OMISSION
    parts = _split(url)
    if "?" in parts["login"]:  # the @ may be part of the query
        return parts["scheme"] + OMISSION
    login = f"{OMISSION}@" if parts["login"] else ""
    query = f"?{OMISSION}" if parts["query"] else ""
    return parts["scheme"] + login + parts["place"] + query


def with_redacted_urls(text: str) -> str:
    """Return a text whose URLs show no credentials."""
    return _URL_IN_TEXT.sub(lambda match: redacted(match[0]), text)


def without_secrets_of(url: str, text: str) -> str:
    """Return a text without the parts of a URL that may be credentials."""
    parts = _split(url)
    text = text.replace(url, redacted(url))
    values = (parameter.partition("=")[2] for parameter in parts["query"].split("&"))
    for secret in filter(None, (*re.split("[:/?#@]", parts["login"]), *values)):
        for spelling in (secret, unquote(secret)):
            text = re.sub(rf"(?<!\w){re.escape(spelling)}(?!\w)", OMISSION, text)
    return text


def _split(url: str) -> dict[str, str]:
    return cast(re.Match[str], _URL_PARTS.fullmatch(url)).groupdict("")  # any text matches


def require_separate(source: Store, target: Store) -> None:
    """Raise `ConfigurationError` if the target of a copy is its source, or lies inside it."""
    if source is target or _lies_inside(target, source):
        raise ConfigurationError(
            f"The target {url_of(target)} is the source {url_of(source)}, or lies inside it. "
            "Copy to another file, bucket or prefix."
        )


def _lies_inside(target: Any, source: Any) -> bool:
    url = url_of(source)
    if url.startswith("sqlite:") and url_of(target).startswith("sqlite:"):
        with suppress(OSError):  # one of them does not exist
            return Path(source.path).samefile(target.path)
        return False
    if url == "memory:" or not f"{url_of(target)}/".startswith(f"{url}/"):
        return False
    if OMISSION in url:  # the stores may differ in what their names leave out
        full_url = full_url_of(source)
        return full_url != url and f"{full_url_of(target)}/".startswith(f"{full_url}/")
    if url.startswith("s3:"):  # another provider may have a bucket of the same name
        return bool(source.client.meta.endpoint_url == target.client.meta.endpoint_url)
    return True
