"""Opens the store that a URL names."""

import os
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from os import PathLike
from pathlib import Path
from typing import Any

from attrs import evolve, frozen

from buquet.clock import Clock
from buquet.errors import ConfigurationError, did_you_mean, in_seconds
from buquet.store.base import Store
from buquet.store.names import redacted, url_of
from buquet.store.plugins import is_plugin_url, known_schemes, open_plugin_store
from buquet.store.tracebacks import hiding_locals
lazy from buquet.store.memory import MemoryStore
lazy from buquet.store.s3.store import S3Store
lazy from buquet.store.sqlite.store import SqliteStore

# boto3, which loads on first use, needs this module. Python refuses it once the main thread ends.
with suppress(RuntimeError):
    import concurrent.futures.thread  # noqa: F401

MAX_PREFIX_BYTES = 700
"""The longest key prefix in a bucket. S3 allows keys of 1,024 bytes, and buquet adds up to 300 to
the prefix."""

MAX_FILE_NAME_BYTES = 255
"""The longest file name that nearly all file systems allow."""

INVALID_FILE_NAME_CHARS = re.compile(r"[\0-\x1f\ud800-\udc7f\udd00-\udfff]")
"""Control characters (a trailing line feed from an env file, for example) and lone surrogates."""

MAX_GIVE_UP_SECONDS = 3600.0

MAX_THREADS = 10_000
"""The highest value of the option `threads`. It is limited because urllib3 preallocates a list with
a place for each connection."""

SITE_URL_VARIABLE = "BUQUET_STORE_OF_SITE"
"""The environment variable in which a command of Django names the site's store, for a
`connect()` without arguments. BUQUET_URL would not do: each process reads the site's settings
again, and any of its backends may depend on that variable."""

S3_OPTIONS = ("client", "config", "endpoint_url", "region_name", "session", "threads")
STRING_OPTIONS = {"url", "bucket", "prefix", "endpoint_url", "region_name"}
OPTIONS = ("bucket", "clock", "give_up_after", "on_request", "path", "prefix", *S3_OPTIONS)
QUEUE_OPTIONS = ("by", "coalesce", "doorbell", "immediate", "url")
"""The options of `connect` that are not store options. They are listed here to suggest corrections
for a misspelled option, and for Flask's configuration."""

EXAMPLE_URLS = (
    "s3://my-bucket/prefix, sqlite:///queue.db (in this directory), sqlite:////var/lib/queue.db, "
    "postgresql://user@host/database or memory:"
)
BUCKET_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{1,254}|arn:.+")  # as botocore checks it

S3_URL = re.compile(r"//(?P<bucket>arn:[^/]+:accesspoint/[^/]+|[^/]*)(/(?P<prefix>.*))?", re.DOTALL)
"""Splits an S3 URL into bucket and prefix. An access point's ARN contains a slash of its own."""


@frozen
class Location:
    """The location of a store."""

    scheme: str
    """`s3`, `sqlite` or `memory`."""
    name: str = ""
    """The bucket, or the path of the file."""
    prefix: str = ""


@hiding_locals
def open_store(
    url: str | None = None,
    *,
    bucket: str | None = None,
    prefix: str | None = "",
    path: str | PathLike[str] | None = None,
    give_up_after: float | timedelta | None = None,
    clock: Clock | None = None,
    on_request: Callable[[str], None] | None = None,
    **s3_options: Any,
) -> Store:
    """Return the store for a URL, bucket or path. The default is the URL in `BUQUET_URL`.

    No request is sent and no file is opened until you use the store.

    Args:
        url: `s3://bucket/prefix`, `sqlite:///relative.db`, `sqlite:////absolute.db`, `memory:`,
            `postgresql://user:password@host/database`, or a URL whose scheme a plug-in offers.
        bucket: the name of an S3 bucket, instead of a URL.
        prefix: the prefix of all keys in the bucket.
        path: the path of a SQLite file, instead of a URL.
        give_up_after: how many seconds an operation, such as a submit, waits for an unresponsive
            store or a locked file before it raises `StoreUnavailable`.
        clock: the local clock, which you can replace in tests.
        on_request: called with the name of each request that goes to S3.
        s3_options: options for the plug-in or for `buquet.store.s3.S3Store`, such as `region_name`
            or `client`. On S3, `endpoint_url` defaults to `BUQUET_ENDPOINT_URL`, and then to
            boto3's settings.

    Raises:
        ConfigurationError: if the arguments don't name exactly one store, or don't suit that store.
    """
    _check_strings({"url": url, "bucket": bucket, "prefix": prefix} | s3_options)
    seconds = in_seconds(give_up_after)
    is_in_range = isinstance(seconds, int | float) and 0 < seconds <= MAX_GIVE_UP_SECONDS
    if seconds is not None and not is_in_range:
        raise ConfigurationError(
            f"give_up_after must be a number of seconds above 0 and at most "
            f"{MAX_GIVE_UP_SECONDS:g}, not {give_up_after!r}."
        )
    common_options = {"give_up_after": seconds, "clock": clock, "on_request": on_request}
    if plugin_url := plugin_url_in({"url": url, "bucket": bucket, "path": path}):
        own_options = s3_options | {"prefix": prefix} if prefix else s3_options
        return open_plugin_store(plugin_url, common_options | own_options)
    _check_options(s3_options)
    location = _location_from_arguments(url, bucket, prefix or "", path)
    if location.scheme == "s3":
        _check_prefix(location.prefix)
        s3_options.setdefault("endpoint_url", os.environ.get("BUQUET_ENDPOINT_URL") or None)
        s3_options |= common_options
        return S3Store(location.name, location.prefix, **s3_options)
    if location.prefix or s3_options:
        names = sorted(s3_options)
        if location.prefix:
            names.insert(0, "prefix")
        what = ", ".join(names)
        raise ConfigurationError(
            f"A {location.scheme} store takes no {what}: that is for S3. Remove it."
        )
    if location.scheme == "memory":
        return MemoryStore(clock)

    _check_path(location.name)
    return SqliteStore(location.name, clock=clock, give_up_after=seconds)


def plugin_url_in(options: Mapping[str, Any]) -> str | None:
    """Return the URL that options of `connect` select, if it is that of a plug-in."""
    if options.get("bucket") is not None or options.get("path") is not None:
        return None
    url = _url_from_environment() if options.get("url") is None else options["url"]
    return url if is_plugin_url(url) and url == url.strip(" ") else None


@hiding_locals
def full_url_at(options: Mapping[str, Any]) -> str:
    """Return `full_url_of` the store that these options name.

    A plug-in's store is not opened, since that may take further options.
    """
    return plugin_url_in(options) or url_of(open_store(**options))


def has_round_trips(store: Store) -> bool:
    """Return whether each request is known to take a round trip, as on S3 and PostgreSQL."""
    return bool(getattr(store, "is_bucket", hasattr(store, "bucket")))


def parse_url(url: str) -> Location:
    """Parse the URL of a store, or raise `ConfigurationError`."""
    if url.strip(" ") != url:
        raise ConfigurationError(
            f"{redacted(url)!r} has leading or trailing whitespace. Remove it."
        )
    scheme, _, rest = url.partition(":")
    place = S3_URL.fullmatch(rest)
    if scheme == "s3" and place and BUCKET_NAME.fullmatch(place["bucket"]):
        return Location("s3", place["bucket"], place["prefix"] or "")
    path = rest.removeprefix("///")
    if scheme == "sqlite" and path not in (rest, "", ":memory:") and "?" not in path:
        return Location("sqlite", path)
    if scheme == "memory" and rest in ("", "//"):
        return Location("memory")
    raise ConfigurationError(
        f"{redacted(url)!r} is not a store URL. Use one like {EXAMPLE_URLS}. "
        f"Known schemes: {', '.join(known_schemes())}."
    )


def _location_from_arguments(
    url: str | None, bucket: str | None, prefix: str, path: str | PathLike[str] | None
) -> Location:
    given = {"url": url, "bucket": bucket, "path": path}
    named = [name for name, value in given.items() if value is not None]
    if len(named) > 1:
        raise ConfigurationError(f"{' and '.join(named)} each name a store. Pass one of them.")
    if bucket is not None:
        if not BUCKET_NAME.fullmatch(bucket):
            raise ConfigurationError(
                f"Invalid bucket name {redacted(bucket)!r}. Check the spelling."
            )
        return Location("s3", bucket, prefix)
    if path is not None:
        if not isinstance(path, str | PathLike):
            raise ConfigurationError(f"path must be a string or a Path, not {path!r}.")
        return Location("sqlite", os.fspath(path), prefix)
    if url is None:
        url = _url_from_environment()
        if not url:
            raise ConfigurationError(
                "No store specified. Set the environment variable BUQUET_URL, or pass a URL, for "
                f"example {EXAMPLE_URLS}."
            )
    location = parse_url(url)
    if location.prefix and prefix:
        raise ConfigurationError(
            f"{url!r} has a prefix, but prefix={prefix!r} differs from it. Pass one of them."
        )
    return evolve(location, prefix=location.prefix or prefix)


def _url_from_environment() -> str:
    return os.environ.get("BUQUET_URL") or os.environ.get(SITE_URL_VARIABLE, "")


def _check_prefix(prefix: str) -> None:
    """Refuse a key prefix that would not work on every S3 server.

    For example, SeaweedFS 4.48 merges double slashes.
    """
    parts = prefix.strip("/").split("/")
    has_odd_part = parts != [""] and not {"", ".", ".."}.isdisjoint(parts)
    if has_odd_part or not prefix.isprintable() or len(prefix.encode()) > MAX_PREFIX_BYTES:
        raise ConfigurationError(
            f"The prefix {prefix[:40]!r} can't be used. Use at most {MAX_PREFIX_BYTES} bytes of "
            "printable characters, with no empty, '.' or '..' segments."
        )


def _check_path(path: str) -> None:
    if path.startswith("~"):
        whole = os.path.expanduser(path)  # noqa: PTH111 -- a Path may raise
        raise ConfigurationError(f"{path!r} begins with a ~. Use the full path: {whole!r}.")
    for name in Path(path).parts:
        if INVALID_FILE_NAME_CHARS.search(name) or len(os.fsencode(name)) > MAX_FILE_NAME_BYTES:
            raise ConfigurationError(
                f"Invalid file name {name[:40]!r}: the name is longer than {MAX_FILE_NAME_BYTES} "
                "bytes, or contains invalid characters. Use another."
            )


def _check_strings(given: Mapping[str, Any]) -> None:
    for name in STRING_OPTIONS & given.keys():
        value = given[name]
        if value is not None and not isinstance(value, str):
            hint = " Pass the path of a file as path=." if isinstance(value, PathLike) else ""
            raise ConfigurationError(f"{name} must be a string, not {value!r}.{hint}")


def _check_options(options: Mapping[str, Any]) -> None:
    """Refuse unknown options, and an invalid number of threads."""
    threads = options.get("threads", 1)
    if not isinstance(threads, int) or not 1 <= threads <= MAX_THREADS:
        raise ConfigurationError(
            f"threads must be an integer from 1 to {MAX_THREADS:,}, not {threads!r}."
        )
    known = sorted((*OPTIONS, *QUEUE_OPTIONS))
    for name in options:
        if name not in S3_OPTIONS:
            hint = f"{did_you_mean(name, known)} Valid options: {', '.join(known)}."
            raise ConfigurationError(f"Unknown option {name!r}. {hint.lstrip()}")
