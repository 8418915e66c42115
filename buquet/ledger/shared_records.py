"""Reads and writes the small records that many processes change, such as `control.json`."""

from collections.abc import Callable

from buquet.concurrency.shield import shielded
from buquet.core import codec
from buquet.core.records import Control
from buquet.core.slots import LimitRecord
from buquet.errors import DamagedObject
from buquet.ledger.compare_and_set import Lost, PacedTries, put_if_unchanged
from buquet.store import Store
lazy from buquet.core.owners import Owners


def read_record[T](
    store: Store,
    key: str,
    decode: Callable[[bytes, str], T],
    on_damage: Callable[[DamagedObject], object],
) -> tuple[T | None, str | None]:
    """Read a record and its etag. Both are None if there is no such object.

    A damaged record is None too, but has an etag, so that the next write replaces it.
    """
    with shielded():
        stored = store.get(key)
    if stored is None:
        return None, None
    try:
        return decode(stored.body, key), stored.etag
    except DamagedObject as error:
        on_damage(error)
        return None, stored.etag


def write_record(
    store: Store,
    key: str,
    record: Control | Owners | LimitRecord,
    etag: str | None,
    tries: PacedTries,
) -> bool:
    """Replace the record that has this etag, or create it. Return False if the race is lost."""
    result = put_if_unchanged(store, key, codec.encode_record(record), expected=etag, tries=tries)
    return not isinstance(result, Lost)
