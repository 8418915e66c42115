"""Creates the boto3 session of a store whose user has passed none."""

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any

lazy import boto3
lazy from botocore.session import get_session
lazy from botocore.utils import parse_timestamp

# On other forms, years and hours, `fromisoformat` and botocore may disagree.
_LISTED_TIME = re.compile(r"[12]\d{3}-\d\d-\d\dT([01]\d|2[0-3]):\d\d:\d\d(\.\d+)?Z", re.ASCII)


def new_session() -> Any:
    """Return a session with a quick parser of dates, which otherwise take most of a listing's time.

    botocore does not document the hook for that. If it fails, the session is an ordinary one.
    """
    with suppress(Exception):
        session = get_session()
        factory = session.get_component("response_parser_factory")
        factory.set_parser_defaults(timestamp_parser=partial(parse_quickly, parse_timestamp))
        factory.create_parser("rest-xml")  # an unknown argument fails here, and not in a response
        return boto3.Session(botocore_session=session)
    return boto3.Session()


def parse_quickly(fallback: Callable[[Any], datetime], value: Any) -> datetime:
    """Parse a time in the form that listings have. Leave any other value to `fallback`."""
    if isinstance(value, str) and _LISTED_TIME.fullmatch(value):
        with suppress(ValueError):
            return datetime.fromisoformat(value)
    return fallback(value)
