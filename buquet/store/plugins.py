"""Opens the stores that other packages offer for a URL scheme, by entry points."""

import re
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, cast
lazy from importlib.metadata import EntryPoint, EntryPoints, entry_points

from buquet.errors import ConfigurationError
from buquet.store.base import REQUIRED_MEMBERS, Store, StoreProxy, with_defaults
from buquet.store.names import PLUGIN_URL_ATTRIBUTE, redacted, without_secrets_of

GROUP = "buquet.stores"

BUILT_IN_SCHEMES = ("memory", "s3", "sqlite")

POSTGRES_SCHEMES = ("postgres", "postgresql")
"""buquet's plug-in for these isn't registered, so that an installed plug-in takes precedence."""

POSTGRES_SCHEME_PATTERN = re.compile(r"(postgres(ql)?|postgis|pg?sql|timescale(db|gis)?)(\+\w+)?")
"""Also matches the spellings of SQLAlchemy, dj-database-url and django-environ."""

_SCHEME = re.compile(r"[\w+.-]+(?=:)")


@cache
def _entry_points() -> EntryPoints:
    return entry_points(group=GROUP)


def is_plugin_url(url: object) -> bool:
    """Return whether a URL has a scheme that a plug-in offers."""
    scheme = _SCHEME.match(url) if isinstance(url, str) else None
    if scheme is None or scheme[0] in BUILT_IN_SCHEMES:
        return False
    return scheme[0] in known_schemes() or bool(POSTGRES_SCHEME_PATTERN.fullmatch(scheme[0]))


def is_plugin_store(store: Store) -> bool:
    """Return whether a plug-in has opened a store."""
    return isinstance(getattr(store, PLUGIN_URL_ATTRIBUTE, None), str)


def known_schemes() -> list[str]:
    """Return the built-in schemes, and those of the plug-ins."""
    return sorted({*BUILT_IN_SCHEMES, *POSTGRES_SCHEMES, *_entry_points().names})


def open_plugin_store(url: str, options: Mapping[str, Any]) -> Store:
    """Open a store with the plug-in for its scheme, or raise `ConfigurationError`."""
    scheme = url.partition(":")[0]
    opener = _load_opener(scheme)
    try:
        store = opener(url, **options)
    except Exception as error:  # noqa: BLE001 -- raised again, without credentials
        kind = "" if isinstance(error, ConfigurationError) else f"{type(error).__name__}: "
        reason = without_secrets_of(url, f"{kind}{error}")
        # A traceback would show the cause's own text, which may repeat the URL.
        cause = error if redacted(url) == url else None
        raise ConfigurationError(f"{redacted(url)} can't be opened. {reason}") from cause
    if missing := sorted(name for name in REQUIRED_MEMBERS if not hasattr(store, name)):
        raise ConfigurationError(
            f"The plug-in for {scheme}: has returned a {type(store).__name__}, which is no store. "
            f"It needs {', '.join(missing)}."
        )
    store = with_defaults(store if hasattr(store, "__dict__") else cast(Store, StoreProxy(store)))
    vars(store)[PLUGIN_URL_ATTRIBUTE] = url
    return store


def _load_opener(scheme: str) -> Callable[..., Store]:
    if scheme not in _entry_points().names:
        return _load_postgres_opener()
    point, *rivals = _entry_points().select(name=scheme)
    if rivals:
        packages = sorted(each.dist.name if each.dist else each.value for each in (point, *rivals))
        raise ConfigurationError(
            f"The packages {' and '.join(packages)} each offer a store for {scheme}: URLs. "
            "Uninstall all but one."
        )
    try:
        return cast(Callable[..., Store], point.load())
    except Exception as error:
        raise ConfigurationError(
            f"The plug-in for {scheme}: URLs, {point.value}, can't be imported: "
            f"{type(error).__name__}: {error}. Install it again, with its dependencies."
        ) from error


def _load_postgres_opener() -> Callable[..., Store]:
    point = EntryPoint("postgres", "buquet.contrib.postgres:PostgresStore", GROUP)
    try:
        return cast(Callable[..., Store], point.load())
    except ImportError as error:
        reason = str(error).partition("\n")[0].rstrip(".")
        raise ConfigurationError(
            f"A queue in PostgreSQL needs buquet's postgres extra ({reason}). Install it with "
            "pip install '.[postgres]' in buquet's clone, or with pip install 'psycopg[binary]'."
        ) from error
