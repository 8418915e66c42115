"""Reads typed headers and the filter `with_headers`, which must not match every task."""

from collections.abc import Sequence
from typing import Any

from buquet.errors import InvalidOptions
from buquet.handlers import resolve


def checked_header_filter(given: Any) -> dict[str, str] | None:
    """Return a copy of a valid filter; None if none is given."""
    if given is None:
        return None
    try:
        headers = resolve.headers(given)
    except InvalidOptions as error:
        raise InvalidOptions(f"with_headers is not valid: {error}") from None
    if not headers or "" in headers:
        raise InvalidOptions("with_headers needs a name and a value, such as {'user': '7'}.")
    return headers


def parse_headers(pairs: Sequence[str]) -> dict[str, str] | None:
    """Parse texts of the form `NAME=VALUE`; None if there are none."""
    headers: dict[str, str] = {}
    for pair in pairs:
        name, separator, value = pair.partition("=")
        if not (name and separator):
            raise InvalidOptions(f"{pair!r} is not a header. Write NAME=VALUE, as in user=7.")
        if headers.setdefault(name, value) != value:
            raise InvalidOptions(f"A task can't have two values of the header {name!r}. Pass one.")
    return headers or None
