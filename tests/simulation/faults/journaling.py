"""Planted faults of the journal: a list would miss a batch."""

from contextlib import suppress
from datetime import timedelta

from buquet.client.prune import Pruner
from buquet.core.commit import Commit
from buquet.errors import StoreError
from buquet.ledger.reader import BatchReader
from buquet.store.journal import Journal
from tests.simulation.faults.planting import Catalog, returns, skip, with_altered

catalog = Catalog("journal")
add, wrap = catalog.add, catalog.wrap


@wrap("journal", "entries are deleted before their record", Journal.record_and_delete)
def _(_record_and_delete, journal, keys):
    journal._store.delete(keys)
    journal.record([key for key in keys if key.startswith("ready/")])


@wrap("journal", "entries are deleted although their record has failed", Journal.record)
def _(record, journal, entries):
    with suppress(StoreError):
        record(journal, entries)


add(
    "journal",
    "a stale entry is deleted without a record",
    BatchReader._delete_stale_entry,
    with_altered("journal", None),
)
add("journal", "archiving writes no record", Commit.entries_to_record, returns([]))
add(
    "journal",
    "a process that may not write records keeps it to itself",
    Journal._skip_records,
    with_altered("move_start", skip),
)


@wrap("journal", "records are skipped for longer than was said", Journal.move_start)
def _(move_start, journal, moment):
    move_start(journal, min(moment, journal._store.latest() + timedelta(seconds=5)))


add(
    "journal",
    "a prune deletes records that lists rely on",
    Pruner._prune_journal,
    with_altered("_ledger.journal.move_start", skip),
)
add("index", "a prune leaves the journal", Pruner._prune_journal, skip)
