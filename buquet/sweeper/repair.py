"""Restores index entries that are missing, as after a copy with another tool."""

from __future__ import annotations

from collections import Counter

from buquet.core import index, keys
from buquet.errors import DamagedObject, StoreError
from buquet.ledger.ledger import Ledger
from buquet.store import walk


def repair_index(ledger: Ledger) -> Counter[str]:
    """Restore the entries of all batches. Return counts by the field names of `SweepReport`."""
    index_keys = {listed.key for listed in walk(ledger.store, keys.READY)}
    index_keys.update(listed.key for listed in walk(ledger.store, keys.ENDED))
    counts = Counter[str]()
    for listed in walk(ledger.store, keys.BATCHES):
        batch_id = keys.batch_id_of(listed.key)
        if not batch_id:
            continue
        try:
            counts["tidied"] += _restore_entries(ledger, batch_id, index_keys)
        except (StoreError, DamagedObject) as error:
            ledger.log_skipped(listed.key, error)
            counts["errors"] += 1
    return counts


def _restore_entries(ledger: Ledger, batch_id: str, index_keys: set[str]) -> int:
    """Write the entries that a batch lacks, and return their number."""
    loaded = ledger.load(batch_id)
    if loaded is None:
        return 0
    unseen = sorted(index.entries(loaded.batch) - index_keys)
    # Some may have been written since the listing.
    missing = [key for key in unseen if not ledger.store.list(key)]
    for key in missing:
        if key == index.ready_key(loaded.batch):
            ledger.move_entry_to_now(loaded)
        else:
            ledger.store.put(key, b"")
    return len(missing)
