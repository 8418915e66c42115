"""Splits a URL into buquet's own parameters and those for libpq."""

import re
from typing import Any, NamedTuple
from urllib.parse import unquote

import psycopg
from psycopg.conninfo import conninfo_to_dict

from buquet.errors import ConfigurationError
from buquet.store.plugins import POSTGRES_SCHEME_PATTERN

_URL = re.compile(
    rf"{POSTGRES_SCHEME_PATTERN.pattern}://((?P<login>[^/]*)@)?(?P<place>[^?@]*)(\?(?P<query>.*))?"
)
_TABLE = re.compile(r"([a-z_][a-z0-9_]{0,62}\.)?[a-z_][a-z0-9_]{0,62}")
_UNKNOWN_PARAMETER = re.compile(r'invalid URI query parameter: "(\w+)"')
_EXTRA_SEPARATOR = re.compile(r'extra key/value separator "=" in URI query parameter: "(\w+)"')
_PLUS_BETWEEN_OPTIONS = re.compile(r"^-c\+|\+-[c-]\+?[\w.-]+(=|%3[Dd])")

_MALFORMED = (
    "Write the URL like those of psql, on one line, and percent-encode any special characters in "
    "the user name and password."
)


class Target(NamedTuple):
    """The parts of a URL."""

    libpq_parameters: dict[str, Any]
    table: str
    max_connections: int


def parse_url(url: str) -> Target:
    """Parse a URL, or raise a `ConfigurationError` that shows no part of the password."""
    parts = _URL.fullmatch(url)
    # In "host?password=a@b", the end of the password would be taken for the host, and shown.
    if parts is None or not url.isprintable() or re.search(r"\?.*=", parts["login"] or ""):
        raise ConfigurationError(_MALFORMED)
    own = {"table": "buquet", "max_connections": "4"}
    others = []
    for parameter in filter(None, (parts["query"] or "").split("&")):
        name, _, value = parameter.partition("=")
        if name in own:
            own[name] = unquote(value)
        elif name == "options" and "?" not in value:  # libpq should refuse a second "?table="
            others.append(f"options={_encode_options(value)}")
        else:
            others.append(parameter)
    if not _TABLE.fullmatch(own["table"]):
        raise ConfigurationError(
            "Invalid table name. Use up to 63 lowercase letters, digits and underscores, and don't "
            "start with a digit. To choose a schema, put its name and a dot in front."
        )
    if not re.fullmatch(r"[2-9]|[1-9][0-9]{1,2}", own["max_connections"]):
        raise ConfigurationError("max_connections must be a number from two to 999.")
    # Django and SQLAlchemy accept a plain @ in a password. libpq would take the rest for the host.
    login = f"{parts['login'].replace('@', '%40')}@" if parts["login"] else ""
    libpq_url = f"postgresql://{login}{parts['place']}?{'&'.join(others)}"
    return Target(_libpq_parameters(libpq_url), own["table"], int(own["max_connections"]))


def _encode_options(value: str) -> str:
    """Percent-encode what SQLAlchemy and Django accept in `options`, but libpq doesn't."""
    # SQLAlchemy writes a space as +. In a URL for libpq, + stands for itself, as in GMT+3.
    if _PLUS_BETWEEN_OPTIONS.search(value):
        value = value.replace("+", " ")
    return value.replace(" ", "%20").replace("=", "%3D")


def _libpq_parameters(url: str) -> dict[str, Any]:
    try:
        return conninfo_to_dict(url)
    except (psycopg.Error, UnicodeError) as error:
        message = str(error)
    # libpq's other messages quote the URL, so its error must not appear in the traceback either.
    if unknown := _UNKNOWN_PARAMETER.search(message):
        raise ConfigurationError(
            f"Unknown URL parameter {unknown[1]!r}. Remove it, or use libpq's name for it."
        )
    if joined := _EXTRA_SEPARATOR.search(message):
        raise ConfigurationError(
            f"The URL parameter {joined[1]!r} has a second =. Separate parameters with &, and "
            "write an = in a value as %3D."
        )
    raise ConfigurationError(_MALFORMED)
