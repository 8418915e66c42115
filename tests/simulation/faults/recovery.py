"""Planted faults in catching up on overdue tasks, and in recovering a dead worker's tasks early.

Codes such as G4 refer to the numbered guarantees in docs/guarantees.md.
"""

from datetime import timedelta

from buquet.core import dependencies, transitions
from buquet.ledger import recovery
from buquet.ledger.worker_records import WorkerRecords
from buquet.sweeper import catch_up, choosing
from buquet.worker.run.run import Run
from tests.simulation.faults.planting import Catalog, returns, skip

catalog = Catalog("recovery")
add, wrap = catalog.add, catalog.wrap

add(
    "G2|G6",
    "the catch-up lock outlives its holder",
    (catch_up, "LOCK_LEASE"),
    timedelta(days=30),
)
add("crash", "a replacement frees no slots", recovery._free_slots, skip)
add(
    "crash",
    "a replacement checks no dependents",
    dependencies.batches_to_wake_after_crash,
    returns({}),
)
add(
    "crash",
    "a sweep checks no dependents after a death",
    choosing._is_unchecked_since_a_death,
    returns(False),
)


@wrap("crash", "only the heartbeat names a dead worker's tasks", Run._holdings)
def _(holdings, run):
    return holdings(run)._replace(batch_ids=())


@wrap("G3", "a dead worker's peers lose their tasks too", transitions.recover_from)
def _(recover_from, batch, facts, _worker_id, last_report):
    for task in batch.tasks:
        batch = recover_from(batch, facts, task.worker_id, last_report)
    return batch


@wrap("alarm", "a renewed record counts as missing", WorkerRecords.write)
def _(write, records, record, etag, on_missing=lambda: None):
    if etag:
        on_missing()
    return write(records, record, etag, on_missing)
