"""Planted faults that lose no task, but break a rule of progress or order."""

from buquet.core import transitions
from buquet.core.model import TaskStatus
from buquet.errors import DamagedObject
from buquet.worker.scheduler.backlog.lanes import LATE, WAITING, LaneKey
from buquet.worker.scheduler.backlog.ready_queue import ReadyQueue
from buquet.worker.scheduler.backlog.table import Table, TableRow
from buquet.worker.scheduler.choosing.selector import Selector
from buquet.worker.scheduler.limits.grants import Grants
from tests.simulation.faults.planting import Catalog, altered

catalog = Catalog("progress")
add, wrap = catalog.add, catalog.wrap


@wrap(
    "idle|prompt",
    "batches of a spent rate keep their room",
    Table._classify,
)
def _(classify, table, candidate, now):
    row = classify(table, candidate, now)
    if row and row.lane is WAITING:
        return TableRow(candidate, LaneKey(candidate.entry.priority), candidate.not_before)
    return row


@wrap("idle", "a spent rate stays closed for too long", Grants._close)
def _(close, grants, key, reason, until, now):
    close(grants, key, reason, until + 60, now + 60)


@wrap("priority", "a freed slot counts only for its own batch", Selector.select)
def _(select, selector, *rest, **options):
    def first(_ending_claims):
        return selector._order.first()

    return select(altered(selector, "_order.first", first), *rest, **options)


@wrap(
    "missed",
    "tasks with a near deadline are given up",
    ReadyQueue.push,
)
def _(push, queue, candidate, lane, now):
    push(queue, candidate, LATE if candidate.deadline < candidate.due + 4 else lane, now)


@wrap("overdue", "a late batch is passed over as damaged", transitions.settle)
def _(settle, batch, facts, *rest):
    pending = (task for task in batch.tasks if task.status is TaskStatus.PENDING)
    if any(task.is_expired_at(facts.latest) for task in pending):
        raise DamagedObject(batch.id, "it is late")
    return settle(batch, facts, *rest)
