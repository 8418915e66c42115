"""Planted faults of the journal: a list would miss a batch."""

from contextlib import suppress
from datetime import timedelta

from buquet.errors import StoreError
from tests.simulation.faults.planting import Catalog, returns, skip, with_altered

catalog = Catalog("journal")
add, wrap = catalog.add, catalog.wrap

JOURNAL = "store.journal.Journal"


@wrap("journal", "entries are deleted before their record", f"{JOURNAL}.record_and_delete")
def _(_record_and_delete, journal, keys):
    journal._store.delete(keys)
    journal.record([key for key in keys if key.startswith("ready/")])


@wrap("journal", "entries are deleted although their record has failed", f"{JOURNAL}.record")
def _(record, journal, entries):
    with suppress(StoreError):
        record(journal, entries)


add(
    "journal",
    "a stale entry is deleted without a record",
    "ledger.reader.BatchReader._delete_stale_entry",
    with_altered("journal", None),
)
add("journal", "archiving writes no record", "core.commit.Commit.entries_to_record", returns([]))
add(
    "journal",
    "a process that may not write records keeps it to itself",
    f"{JOURNAL}._skip_records",
    with_altered("move_start", skip),
)


@wrap("journal", "records are skipped for longer than was said", f"{JOURNAL}.move_start")
def _(move_start, journal, moment):
    move_start(journal, min(moment, journal._store.latest() + timedelta(seconds=5)))


add(
    "journal",
    "a prune deletes records that lists rely on",
    "client.prune.Pruner._prune_journal",
    with_altered("_ledger.journal.move_start", skip),
)
add("index", "a prune leaves the journal", "client.prune.Pruner._prune_journal", skip)
