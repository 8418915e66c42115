"""Makes up for missing index entries and journal records, as after a copy with another tool."""

from collections import Counter
from contextlib import suppress
from datetime import datetime

from buquet.client.query.journal_reader import JournalReader
from buquet.client.query.read_ahead import ReadAhead, reading_threads
from buquet.clock import EPOCH
from buquet.core import index, keys
from buquet.errors import DamagedObject, StoreAccessDenied, StoreError
from buquet.ledger.ledger import Ledger
from buquet.ledger.reader import Loaded
from buquet.store import journal, walk


def repair_index(ledger: Ledger) -> Counter[str]:
    """Restore the entries of all batches. Return counts by the field names of `SweepReport`."""
    began_at = ledger.now()
    index_keys = {listed.key for listed in walk(ledger.store, keys.READY)}
    indexed_ids = {entry.batch_id for entry in map(keys.parse_entry, index_keys) if entry}
    recorded_at_by_id = _read_journal(ledger)
    last_unrecorded_change = EPOCH
    index_keys.update(listed.key for listed in walk(ledger.store, keys.ENDED))
    counts = Counter[str]()
    for listed in walk(ledger.store, keys.BATCHES):
        batch_id = keys.batch_id_of(listed.key)
        if not batch_id:
            continue
        try:
            loaded = ledger.load(batch_id)
            if loaded is None:
                continue
            changed_at = max((task.updated_at for task in loaded.batch.tasks), default=EPOCH)
            is_unrecorded = recorded_at_by_id.get(batch_id, EPOCH) < changed_at <= began_at
            if is_unrecorded and batch_id not in indexed_ids:
                last_unrecorded_change = max(last_unrecorded_change, changed_at)
            counts["tidied"] += _restore_entries(ledger, loaded, index_keys)
        except (StoreError, DamagedObject) as error:
            ledger.log_skipped(listed.key, error)
            counts["errors"] += 1
    # Task lists can rely on the journal only after the last change that it lacks. Move its start no
    # further than that, or regular full sweeps would make lists walk all keys.
    if ledger.journal and last_unrecorded_change > EPOCH:
        with suppress(StoreAccessDenied):  # a policy may leave the journal out
            ledger.journal.move_start(last_unrecorded_change)
    return counts


def _read_journal(ledger: Ledger) -> dict[str, datetime]:
    """Return the time of each batch's newest record, as far back as lists rely on the journal."""
    recorded_at_by_id: dict[str, datetime] = {}
    if ledger.journal and (start := journal.read_start(ledger.store)):
        ahead = ReadAhead(reading_threads(ledger.store))
        for recorded_at, entries in JournalReader(ledger.store, start, ahead):
            for entry in entries:
                recorded_at_by_id.setdefault(entry.batch_id, recorded_at)
    return recorded_at_by_id


def _restore_entries(ledger: Ledger, loaded: Loaded, index_keys: set[str]) -> int:
    """Write the entries that a batch lacks, and return their number."""
    unseen = sorted(index.entries(loaded.batch) - index_keys)
    # Some may have been written since the listing.
    missing = [key for key in unseen if not ledger.store.list(key)]
    for key in missing:
        if key == index.ready_key(loaded.batch):
            ledger.move_entry_to_now(loaded)
        else:
            ledger.store.put(key, b"")
    return len(missing)
