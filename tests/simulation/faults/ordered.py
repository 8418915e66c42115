"""Planted faults of order keys."""

import math
from datetime import timedelta

from attrs import evolve

from buquet.client import prune
from buquet.client.change import resubmit
from buquet.client.change.actions import Action
from buquet.client.submit import append
from buquet.client.submit.append import _Append
from buquet.client.submit.insert import _GroupWrite
from buquet.core import dependencies, index, sequences, transitions
from buquet.core.model import ORDERED, changed
from buquet.ledger import blockers
from buquet.ledger.dependencies import Dependencies
from buquet.ledger.lock import Lock
from buquet.ledger.reader import Loaded
from buquet.sweeper import choosing
from tests.simulation.faults.planting import Catalog, altered, returns

catalog = Catalog("ordered")
add, wrap = catalog.add, catalog.wrap


def _without_deadlines(tasks):
    return tuple(changed(task, expires_at=None) if task.is_waiting else task for task in tasks)


# --- appending


@wrap("turn", "a new ordered task does not wait", (append, "changed"))
def _(changed, subject, **fields):
    return changed(subject, **fields | ({"cursor": None} if "cursor" in fields else {}))


@wrap("turn", "a new batch is not behind the earlier ones", append._open_batch)
def _(open_batch, *arguments):
    last = open_batch(*arguments)
    is_new = last and not last.batch.tasks
    return evolve(last, batch=changed(last.batch, behind=None)) if is_new else last


@wrap("turn", "a new batch only waits for the one before it", append._open_batch)
def _(open_batch, ledger, item):
    def load(batch_id):
        last = ledger.recent.load(batch_id)
        is_closed = last and sequences.closed_at(last.batch)
        return evolve(last, batch=changed(last.batch, behind=None)) if is_closed else last

    return open_batch(altered(ledger, "recent.load", load), item)


@wrap("position", "a batch stays open when the next is created", append._open_batch)
def _(open_batch, ledger, item):
    return open_batch(altered(ledger, "commit", lambda last, *_: last), item)


@wrap("position", "a closed batch takes more tasks", append._fits)
def _(fits, batch, *rest):
    return fits(changed(batch, marks=()), *rest)


@wrap("position", "a key's tasks are stored in parallel", _GroupWrite.key)
def _(_key, write):
    return id(write)


@wrap("once", "an append ignores its receipt after a lost race", _Append._own)
def _(*_):
    return []


@wrap("once", "an idempotency key's marks are not searched", _Append._tasks_in)
def _(tasks_in, append, batch_ids, last):
    return tasks_in(append, batch_ids if isinstance(batch_ids, set) else (), last)


@wrap("once", "a repeat only searches the marked batches once", _Append._write)
def _(write, append, last):
    tasks = write(append, last)
    current = None if tasks else append._ledger.load(last.batch.id)
    is_open = isinstance(current, Loaded) and not sequences.closed_at(current.batch)
    return write(append, current) if is_open and append._key else tasks


add("G1", "an overdue append counts as not stored", (append, "COMMIT_TIME_LIMIT"), math.inf)


# --- taking turns


@wrap("turn", "a batch that ended before its turn blocks nothing", blockers.is_blocked)
def _(is_blocked, batch, read):
    def read_without_behind(batch_id):
        found = read(batch_id)
        return found and changed(found, behind=None)

    return is_blocked(batch, read_without_behind)


@wrap("turn", "any task's end unblocks the next", transitions._with_next_unblocked)
def _(with_next_unblocked, old, tasks, facts):
    start = max((place for place, task in enumerate(tasks) if task.status.is_final), default=0)
    return tasks[:start] + with_next_unblocked(old, tasks[start:], facts)


@wrap("turn", "an ordered task can be replayed", transitions.replay)
def _(replay, task, *rest, **options):
    replayed = replay(changed(task, order_key=None), *rest, **options)
    return changed(replayed, order_key=task.order_key)


add(
    "turn",
    "a batch is pruned before its turn",
    (prune, "blockers"),
    altered(blockers, "is_blocked", returns(False)),
)


# --- waking


@wrap("wake", "no wake-up passes a batch that has ended", dependencies.batches_to_wake)
def _(batches_to_wake, old, new):
    return batches_to_wake(changed(old, behind=None), new)


@wrap("wake", "no check follows an append", dependencies.batches_to_wake)
def _(batches_to_wake, old, new):
    wakes = batches_to_wake(old, new)
    if ORDERED in new.requires:
        wakes.pop(new.id, None)
    return wakes


@wrap("recheck", "a sweep never gives a batch its turn", Dependencies.check)
def _(check, dependencies, batch, facts, *rest, read=None, **options):
    if batch.behind and read is not None:
        return batch
    return check(dependencies, batch, facts, *rest, read=read, **options)


# --- deadlines


@wrap("overdue", "a delayed task hides later deadlines", index.with_ordered_tasks)
def _(with_ordered_tasks, batch, tasks, *rest):
    new = with_ordered_tasks(batch, tasks, *rest)
    blind = with_ordered_tasks(batch, _without_deadlines(tasks), *rest)
    return changed(new, due=blind.due, micros=blind.micros)


@wrap("overdue", "a parked entry hides later deadlines", index.parked)
def _(parked, batch, *rest):
    new = parked(changed(batch, requires=tuple(set(batch.requires) - {ORDERED})), *rest)
    return new and changed(new, requires=batch.requires)


add("blocker", "an expiry names no task", transitions._waiting_behind, returns("waiting"))
add(
    "blocker",
    "an expiry names a blocker that has finished",
    Dependencies.blocker_of,
    returns(None),
)


# --- operators and sweeps


add(
    "bulk",
    "a sequence is ended from its first task",
    sequences.last_first,
    lambda last_first, batch_ids: [group[::-1] for group in last_first(batch_ids)],
)
add(
    "bulk",
    "a sequence's batches are ended in parallel",
    sequences.last_first,
    lambda _, batch_ids: [[each] for each in batch_ids],
)
add(
    "bulk",
    "a limited cancel takes the first tasks",
    Action._turn,
    lambda _turn, _action, task_id: sequences.position(task_id),
)
add(
    "resubmit",
    "a resubmit limits before it sorts",
    Action.select,
    lambda _select, _action, wanted, search: search(wanted),
)
add(
    "resubmit",
    "a resubmit starts with the last task",
    (resubmit, "sequences"),
    altered(sequences, "position", lambda task_id: [-each for each in sequences.position(task_id)]),
)
add(
    "reads",
    "a sweep reads a blocked key's whole backlog",
    choosing._may_wait_for_its_turn,
    returns(False),
)
add(
    "recheck",
    "a sweep skips the first waiting batch too",
    (choosing, "sequences"),
    altered(sequences, "previous_batch_id", lambda batch_id: batch_id),
)
add(
    "takeover",
    "a sweeper reads the lock only once per interval",
    Lock.time_left,
    returns(timedelta.max),
)
