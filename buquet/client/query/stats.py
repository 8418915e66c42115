"""Counts tasks: exactly on SQLite or if there are few, otherwise from keys and heartbeats."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from datetime import datetime, timedelta
from functools import partial
from itertools import chain, islice

from attrs import define, evolve, field, frozen

from buquet.client.query import listing, sql
from buquet.client.query.ended import EndedIndex
from buquet.client.query.limit_use import LimitUse, busiest
from buquet.client.query.tally import Counts, Tally
from buquet.concurrency.fan_out import act_on_each
from buquet.core import keys
from buquet.core.backlog import Backlog
from buquet.core.index import INDEXED_STATUSES, entry_of
from buquet.core.keys import Entry, minute_of
from buquet.core.model import TaskStatus
from buquet.core.records import Ended, WorkerRecord
from buquet.ledger.ledger import Ledger
from buquet.store import PAGE
from buquet.store.base import SqlStore

READ_AT_MOST = 100
"""Up to how many unfinished batches `stats` reads, to count exactly."""

QUICK_DUE = 52 * PAGE
QUICK_LATER = 10 * PAGE
QUICK_ENDED = 3 * PAGE
"""How many keys a quick count lists: from the front, of later minutes, and of each final status."""

WINDOW = timedelta(days=1)
"""How far back `stats` counts tasks that have ended."""


@frozen
class Stats:
    """How many tasks there are, by status and type."""

    unfinished: dict[str, Backlog]
    """Ready, scheduled and running tasks, by task type."""
    running: int
    """Running tasks of all types; in an estimate, as live workers last reported them."""
    workers: int
    """Workers that have sent a heartbeat within their lease."""
    ended: dict[TaskStatus, dict[str, int]]
    """Failed, cancelled and expired tasks of the last day, by status and type."""
    paused: Collection[str] = ()
    """Paused task types; `*` stands for all."""
    is_estimate: bool = False
    """Whether there were too many batches to read, so that only the index was counted. In a batch
    that is being worked on, tasks that have just started or ended may still count as ready."""
    by_name: tuple[Counts, ...] = ()
    """The same counts for each `Task.name`, which tells the functions of a Django queue apart."""
    unserved: tuple[str, ...] = ()
    """The types of pending tasks for which no live worker has a handler."""
    limits: tuple[LimitUse, ...] = ()
    """The shared limits that are held or needed: the twenty with the most ready tasks."""
    other_limits: int = 0
    """How many more there are."""
    sampled: Collection[TaskStatus] = ()
    """The final statuses whose counts a live view has estimated from a sample."""
    cut: Collection[TaskStatus] = ()
    """The statuses of which there are more tasks than a live view counts."""

    def marked(self, number: int, status: TaskStatus) -> str:
        """Write a count of tasks: `1,200`, or `~1,200` if estimated, or `1,200+` if cut short."""
        if status in self.cut:
            return f"{number:,}+"
        is_estimate = status in self.sampled if status.is_final else self.is_estimate
        return f"~{number:,}" if is_estimate else f"{number:,}"


def ended_lately(
    workers: Iterable[WorkerRecord], now: datetime, *, minutes: int
) -> tuple[Ended, ...]:
    """Add up how many tasks ended in each of the last minutes, the oldest first."""
    last = minute_of(now)
    found = {minute: Ended(minute) for minute in range(last - minutes + 1, last + 1)}
    for each in chain.from_iterable(record.ended for record in workers):
        if sum_ := found.get(each.minute):
            found[each.minute] = Ended(
                each.minute,
                sum_.completed + each.completed,
                sum_.failed + each.failed,
                sum_.expired + each.expired,
            )
    return tuple(found.values())


def count(ledger: Ledger, workers: Collection[WorkerRecord], *, is_quick: bool = False) -> Stats:
    """Count unfinished tasks, and those that ended in the last day.

    Args:
        ledger: the ledger.
        workers: the records of all workers.
        is_quick: whether to bound the requests, for a view that is refreshed all the time.
    """
    census = _Census(ledger, ledger.now(), is_quick and not isinstance(ledger.store, SqlStore))
    alive = [record for record in workers if not record.is_lapsed_at(census.now)]
    served = {task_type for record in alive for task_type in record.task_types}
    census.count_unfinished(workers)
    unfinished = census.tally.unfinished_by_type()
    limits, other_limits = busiest(
        ledger, census.tally.ready_by_limit, census.tally.name_by_limit, alive, census.now
    )
    census.count_ended(listing.PAGE_REQUESTS - len(limits))
    return Stats(
        unfinished=unfinished,
        running=sum(backlog.running for backlog in unfinished.values()) + census.running_elsewhere,
        workers=len(alive),
        ended=census.tally.ended_by_type(),
        paused=tuple(ledger.control.read().paused),
        is_estimate=census.is_estimate,
        by_name=census.tally.by_name(),
        unserved=tuple(
            sorted({name for name, each in unfinished.items() if each.pending} - served)
        ),
        limits=limits,
        other_limits=other_limits,
        sampled=tuple(census.sampled),
        cut=tuple(census.cut),
    )


@define
class _Census:
    """One count, and how exact it is."""

    ledger: Ledger
    now: datetime
    is_quick: bool
    tally: Tally = field(factory=Tally)
    is_estimate: bool = False
    sampled: list[TaskStatus] = field(factory=list)
    cut: list[TaskStatus] = field(factory=list)
    running_elsewhere: int = 0
    """Tasks that workers report, and whose entries a quick count has not reached."""
    listed: int = 0
    """How many keys a quick count has listed."""

    def count_unfinished(self, workers: Collection[WorkerRecord]) -> None:
        entries = (found.entry for found in self.ledger.entries())
        first = list(islice(entries, READ_AT_MOST + 1))
        if len(first) <= READ_AT_MOST:
            self._read({entry.batch_id for entry in first}, workers)
        elif isinstance(self.ledger.store, SqlStore):
            self._read(sql.count_unfinished(self.ledger.store, self.tally, self.now), workers)
        else:
            every = chain(first, entries)
            self._estimate(self._some(every) if self.is_quick else every, workers)

    def _read(self, batch_ids: Collection[str], workers: Iterable[WorkerRecord]) -> None:
        """Count the tasks of batches by reading them."""
        leases = {record.id: record.lease_expires_at for record in workers}
        read = partial(listing.read_batch, self.ledger)
        for batch in act_on_each(read, sorted(batch_ids), name="stats"):
            if batch is not None and batch.unfinished:
                backlog = Backlog(batch.task_type)
                backlog.count_batch(batch, self.now, leases)
                self.tally.add(backlog, batch.name, entry_of(batch).limit)

    def _some(self, entries: Iterator[Entry]) -> list[Entry]:
        """Return the oldest entries, and also the next to come due, however many lie between."""
        found = list(islice(entries, QUICK_DUE))
        if len(found) == QUICK_DUE:
            self.cut.append(TaskStatus.PENDING)
            after = max(found[-1].key, keys.ready_after(minute_of(self.now)))
            found += (each.entry for each in islice(self.ledger.entries(after=after), QUICK_LATER))
        self.listed += len(found)
        return found

    def _estimate(self, entries: Iterable[Entry], workers: Iterable[WorkerRecord]) -> None:
        """Count from the index alone, and trust live workers about what is running."""
        self.is_estimate, now = True, self.now
        ids = chain.from_iterable(each.running for each in workers if not each.is_lapsed_at(now))
        running = Counter(map(keys.batch_id_of_task, ids))
        backlogs: dict[str, Backlog] = {}  # by batch, which may have an old entry beside its own
        named: set[tuple[str, int]] = set()
        for entry in entries:
            if keys.is_named(entry.batch_id):  # each planner that raced for a run left an entry
                if (entry.batch_id, entry.generation) in named:
                    continue
                named.add((entry.batch_id, entry.generation))
            not_pending = running[entry.batch_id]
            is_parked = not_pending > 0 and entry.due > now.timestamp()
            counted = evolve(entry, minute=minute_of(now), micros=None) if is_parked else entry
            backlog = Backlog(entry.task_type)
            backlog.count(counted, now, not_pending=not_pending)
            self.tally.add(backlog, entry.name, entry.limit)
            if not_pending:
                backlogs[entry.batch_id] = self.tally.of(entry.task_type, entry.name).unfinished
        for batch_id, backlog in backlogs.items():
            backlog.running += running[batch_id]
        if self.cut and (others := running.keys() - backlogs.keys()):
            self.running_elsewhere = sum(running[each] for each in others)
            self.cut.append(TaskStatus.RUNNING)

    def count_ended(self, requests: int) -> None:
        store, index = self.ledger.store, EndedIndex(self.ledger)
        since, found = minute_of(self.now - WINDOW), {}
        for status in INDEXED_STATUSES:
            prefix = keys.ended_prefix(status)
            if isinstance(store, SqlStore) and sql.has_over(store, READ_AT_MOST, prefix):
                sql.count_ended(store, self.tally, status, since)
            else:
                most = QUICK_ENDED if self.is_quick else None
                found[status] = list(islice(index.walk(status, since), most))
                self.cut += [status] if len(found[status]) == most else []
        reads = requests - (self.listed + sum(map(len, found.values()))) // PAGE
        # The rarest status first: what it does not need of its share is left for the others.
        for number, status in enumerate(sorted(found, key=lambda each: len(found[each]))):
            listed = found[status]
            size = (
                min(len(listed), reads // (len(found) - number)) if self.is_quick else len(listed)
            )
            reads -= size
            self.sampled += [status] if size < len(listed) else []
            sample = (listed[each * len(listed) // size] for each in range(size))
            tasks = chain.from_iterable(index.tasks_of(*each) for each in sample)
            for names, seen in Counter((task.task_type, task.name) for task in tasks).items():
                self.tally.of(*names).ended[status] += round(seen * len(listed) / size)
