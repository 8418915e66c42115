"""Names the source of a copy. Its target must not take another source's state for changes."""

from __future__ import annotations

import logging
import re
import secrets

from buquet.errors import StoreUnavailable
from buquet.store import Store
from buquet.store.names import OMISSION, url_of

logger = logging.getLogger("buquet.client.copy.passes")

NAME_KEY = "locks/name"
"""The random name of a store that its URL does not tell from others. Copies leave it behind."""

_RANDOM_NAME_PREFIX = "store:"

_NAMELESS = _RANDOM_NAME_PREFIX
"""Stands for any store that keeps no name. Under a new name, each backup would find conflicts."""

_URL_OF_A_BUCKET = re.compile(r"s3://[\w.:-]+(/|$)")


def name_source(store: Store, *, may_write: bool) -> str:
    """Return a store's URL. If that is incomplete, return a random name, which the store keeps."""
    url = url_of(store)
    if OMISSION not in url:
        return url
    if stored := store.get(NAME_KEY):
        return _RANDOM_NAME_PREFIX + stored.body.decode(errors="replace")
    if not may_write:
        return _NAMELESS
    name = secrets.token_hex(16)
    try:
        store.put(NAME_KEY, name.encode(), if_absent=True)
    except StoreUnavailable:
        raise  # the next try may store the name
    except Exception as error:  # noqa: BLE001 -- a read-only store of a user's may raise anything
        logger.warning(
            "The source can't keep a name, so a copy of another such store to the same target "
            "would replace its schedules and pauses there. Give the store a unique_url. %s",
            error,
        )
        return _NAMELESS
    return _RANDOM_NAME_PREFIX + name


def is_same_source(recorded_name: str, name: str) -> bool:
    """Return whether the record of a copy is of the source that has this name."""
    # Up to 0.7, any other store was called like "s3:" or "s3://<Bucket>". Its backups must go on.
    was_unnamed = recorded_name.startswith("s3:") and not _URL_OF_A_BUCKET.match(recorded_name)
    return recorded_name == name or (was_unnamed and name.startswith(_RANDOM_NAME_PREFIX))
