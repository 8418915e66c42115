"""Counts tasks: exactly on SQLite or in a small queue, otherwise from the index and heartbeats."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from functools import partial
from itertools import chain, islice, takewhile, zip_longest
from operator import attrgetter

from attrs import define, evolve, field

from buquet.client.query import listing, sql
from buquet.client.query.bulk import read_batches
from buquet.client.query.candidates import CandidateBatch
from buquet.client.query.listing import EndedIndex
from buquet.client.query.read_ahead import read_each
from buquet.client.query.selection import QueueFilter, Selection
from buquet.client.query.stats import (
    Counts,
    LateCount,
    LimitUse,
    Stats,
    Tally,
    may_be_late,
    possible_task_types,
)
from buquet.concurrency.fan_out import act_on_each
from buquet.core import keys, slots
from buquet.core.backlog import NEAR_DEADLINE, Backlog, is_late
from buquet.core.calls import DJANGO_PREFIX
from buquet.core.index import INDEXED_STATUSES, PARK_AHEAD_BY, entry_of
from buquet.core.keys import Entry, minute_of
from buquet.core.model import FLAT_KEYS, Batch, Task, TaskStatus, changed
from buquet.core.records import ALL_TASK_TYPES, QUEUE_PAUSE_PREFIX, WorkerRecord, pause_ends
from buquet.ledger.ledger import Ledger
from buquet.ledger.reader import SINGLE_BATCH_ERRORS
from buquet.store import PAGE
from buquet.store.abilities import abilities_of
from buquet.store.base import SqlStore
from buquet.store.bulk_reads import BulkReads, ObjectFilter

MAX_EXACT_BATCHES = 100
"""Up to this many unfinished batches, `stats` reads them all and counts exactly."""

MAX_EXACT_BATCHES_IN_BULK = 3000
"""The same limit for a store that reads in bulk."""

MAX_DECODED_TASKS = 10_000
"""Above `MAX_EXACT_BATCHES`, a count is estimated if it would have to decode more tasks than this.
Otherwise, each refresh of the dashboard could take seconds of CPU time."""

_MIXED_BATCHES = ObjectFilter(words=[[b"schedule_at", f'"{FLAT_KEYS}",'.encode()]])
"""Finds the batches whose tasks may differ in due time, or use a feature such as dependencies."""

LATE_SAMPLE_BATCHES = 20
"""How many batches with a past deadline are sampled if there are too many to read."""

QUICK_COUNT_DUE_KEYS = 52 * PAGE
"""How many entries, oldest first, are listed by a count that limits its requests (`is_quick`)."""

QUICK_COUNT_FUTURE_KEYS = 10 * PAGE
"""How many entries that are not due yet are listed in addition, by a count with `is_quick`."""

QUICK_COUNT_ENDED_KEYS = 3 * PAGE
"""How many index keys of ended tasks are listed per status, by a count that may sample them."""

MAX_REPORTED_LIMITS = 20
"""How many shared limits `stats` reads and reports. It picks those with the most due tasks."""

ENDED_COUNT_WINDOW = timedelta(days=1)
"""How far back `stats` counts tasks that have ended."""


def count_tasks(
    ledger: Ledger,
    workers: Collection[WorkerRecord],
    queue_by_type: Mapping[str, str],
    only: QueueFilter | None = None,
    *,
    is_quick: bool = False,
    can_sample_ended: bool = False,
    announce_reads: Callable[[int], object] = lambda _: None,
    on_ended: Callable[[Task], object] = lambda _: None,
) -> Stats:
    """Count unfinished tasks, and the tasks that ended in the last day.

    `only` restricts the tasks, workers, limits and pauses to some queues. `is_quick` bounds the
    requests, for a view that refreshes constantly. `can_sample_ended` bounds only the requests for
    ended tasks, so that no unfinished task is overlooked. An exact count first calls
    `announce_reads` with the number of ended batches that it will read. `on_ended` is called with
    each ended task that is read.
    """
    if isinstance(ledger.store, SqlStore):
        is_quick = can_sample_ended = False
    census = _TaskCounter(ledger, ledger.now(), workers, is_quick)
    alive = [record for record in workers if not record.is_lapsed_at(census.now)]
    if only:
        census.tally = Tally(only.matches)
        queue_by_type = {key: name for key, name in queue_by_type.items() if name in only.names}
    census.count_unfinished()
    unfinished = census.tally.unfinished_by_type()
    limits, other_limits = read_busiest_limits(
        ledger, census.tally.ready_count_by_limit, census.tally.name_by_limit, alive, census.now
    )
    census.count_ended(
        listing.MAX_FIRST_PAGE_REQUESTS - len(limits) - census.late_sample_requests,
        announce_reads,
        on_ended,
        can_sample=is_quick or can_sample_ended,
    )
    running = sum(backlog.running for backlog in unfinished.values())
    by_name = census.tally.by_name()
    pending_types = {counts.task_type for counts in by_name if counts.unfinished.pending}
    served_types = {task_type for record in alive for task_type in record.task_types}
    paused = ledger.control.read().paused
    found = Stats(
        unfinished=unfinished,
        running=running + census.running_of_unknown_type,
        workers=len(alive),
        ended=census.tally.ended_by_type(),
        paused=tuple(paused),
        paused_until=pause_ends(paused),
        is_estimate=census.is_estimate,
        by_name=by_name,
        unserved=tuple(sorted(pending_types - served_types)),
        limits=limits,
        other_limits=other_limits,
        sampled=tuple(census.sampled),
        cut=tuple(census.cut),
        queue_by_type=queue_by_type,
    )
    return _restricted_to_queues(found, only, alive) if only else found


def _restricted_to_queues(found: Stats, only: QueueFilter, alive: Iterable[WorkerRecord]) -> Stats:
    """Leave out the workers, limits and pauses of other queues."""
    names = {name for each in found.by_name for name in (each.task_type, each.name)}
    pause_keys = {
        ALL_TASK_TYPES,
        *names,
        *found.queue_by_type,
        *(QUEUE_PAUSE_PREFIX + name for name in only.names),
    }
    serving = [
        record
        for record in alive
        if any(found.queue_of(task_type) in only.names for task_type in record.task_types)
    ]
    return evolve(
        found,
        running=sum(each.running for each in found.unfinished.values()),
        workers=len(serving),
        paused=tuple(key for key in found.paused if key in pause_keys),
        paused_until={key: end for key, end in found.paused_until.items() if key in pause_keys},
        # A limit has a task name only if a counted task needs it.
        limits=tuple(each for each in found.limits if each.task_name),
    )


def count_late(ledger: Ledger, wanted: Selection) -> LateCount:
    """Count the tasks past their deadline that will match `wanted` once a sweep expires them."""
    if TaskStatus.EXPIRED not in wanted.statuses or TaskStatus.PENDING in wanted.statuses:
        return LateCount()
    now = ledger.now()
    is_sql = isinstance(ledger.store, SqlStore)
    by_name = Selection(statuses=wanted.statuses, task_type=wanted.task_type, queues=wanted.queues)
    if is_sql and wanted == by_name:
        census = _TaskCounter(ledger, now, tuple(ledger.workers.all()), is_quick=True)
        census.count_unfinished()
        number = sum(
            counts.unfinished.late
            for counts in census.tally.by_name()
            if counts.unfinished.late
            and wanted.matches_name(counts.task_type, counts.name)
            and wanted.matches_queue(counts.task_type)
        )
        return LateCount(
            number, has_workers=not all(each.is_lapsed_at(now) for each in census.workers)
        )
    last = minute_of(now + PARK_AHEAD_BY)
    due = takewhile(lambda listed: listed.entry.minute <= last, ledger.entries())
    entries = [each.entry for each in islice(due, QUICK_COUNT_DUE_KEYS)]
    if is_sql:
        reads = PAGE
    elif len(entries) <= MAX_EXACT_BATCHES:
        reads = MAX_EXACT_BATCHES
    else:
        reads = LATE_SAMPLE_BATCHES
    found = _count_late_by_batch(ledger, now, entries, wanted, reads)
    return LateCount(found.total(), len(found) > reads, len(entries) == QUICK_COUNT_DUE_KEYS)


@define
class _TaskCounter:
    """The state of one count: the numbers so far, and how exact they are."""

    ledger: Ledger
    now: datetime
    workers: Collection[WorkerRecord]
    is_quick: bool
    tally: Tally = field(factory=Tally)
    is_estimate: bool = False
    sampled: list[TaskStatus] = field(factory=list)
    cut: list[TaskStatus] = field(factory=list)
    running_of_unknown_type: int = 0
    """Running tasks that are known only from heartbeats, which do not tell their type."""
    listed_keys: int = 0
    """How many index keys have been listed so far, if the count limits its requests
    (`is_quick`)."""
    late_sample_requests: int = 0
    """An upper bound for the requests spent on sampling late batches."""

    def count_unfinished(self) -> None:
        entries = (found.entry for found in self.ledger.entries())
        bulk_reads = abilities_of(self.ledger.store).bulk_reads
        most = MAX_EXACT_BATCHES_IN_BULK if bulk_reads else MAX_EXACT_BATCHES
        first = list(islice(entries, most + 1))
        if bulk_reads and len(first) <= most:
            if not self._count_in_bulk(bulk_reads, first):
                self.tally = self.tally.empty_copy()
                self._estimate_from_index(first)
        elif len(first) <= most:
            self._count_by_reading({entry.batch_id for entry in first})
        elif isinstance(self.ledger.store, SqlStore):
            self._count_by_reading(sql.count_unfinished(self.ledger.store, self.tally, self.now))
        else:
            every = chain(first, entries)
            self._estimate_from_index(self._sample_entries(every) if self.is_quick else every)

    def _count_by_reading(self, batch_ids: Collection[str]) -> None:
        read = partial(listing.read_batch, self.ledger)
        for batch in act_on_each(read, sorted(batch_ids), name="stats"):
            self._count_batch(batch)

    def _count_batch(self, batch: Batch | None) -> None:
        if batch is not None and batch.unfinished:
            leases = {record.id: record.lease_expires_at for record in self.workers}
            backlog = Backlog(batch.task_type)
            backlog.count_batch(batch, self.now, leases)
            self.tally.add(backlog, batch.name, entry_of(batch).limit)

    def _count_in_bulk(self, bulk_reads: BulkReads, entries: list[Entry]) -> bool:
        """Count exactly, but don't download a backlog of new batches whose keys say enough.

        Return False, and leave the tally incomplete, if there are too many tasks to decode.
        """
        clear_keys = set()
        tasks_left = math.inf
        if len(entries) > MAX_EXACT_BATCHES:
            tasks_left = MAX_DECODED_TASKS
            clear_keys = {entry.key for entry in entries if self._may_count_by_key(entry)}
            clear_keys -= {each.key for each in bulk_reads.search(keys.READY, _MIXED_BATCHES)}
        distinct = {entry.batch_id: entry for entry in entries}.values()
        if sum(entry.count for entry in distinct if entry.key not in clear_keys) > tasks_left:
            return False
        candidates = [
            CandidateBatch(entry.batch_id, self.now, entry, needs_object=entry.key in clear_keys)
            for entry in distinct
        ]
        batches = read_batches(self.ledger, bulk_reads, candidates)
        for entry, (batch, _) in zip(distinct, batches, strict=True):
            # The keys don't show which batches have changed, or how many finished tasks they hold.
            tasks_left -= len(batch.tasks) if batch else 0
            if tasks_left < 0:
                return False
            self._count_batch(batch)
            if batch is None and entry.key in clear_keys:
                backlog = Backlog(entry.task_type)
                backlog.count(entry, self.now)
                self.tally.add(backlog, entry.name, entry.limit)
        return True

    def _may_count_by_key(self, entry: Entry) -> bool:
        # Keys in older formats lack the exact due time, or the name of the Django function.
        is_older = entry.micros is None or entry.name.startswith(DJANGO_PREFIX)
        return entry.is_first and not is_older and not may_be_late(entry, self.now + NEAR_DEADLINE)

    def _sample_entries(self, entries: Iterator[Entry]) -> list[Entry]:
        """Return the oldest entries, plus the next ones to come due. Skip those in between."""
        found = list(islice(entries, QUICK_COUNT_DUE_KEYS))
        if len(found) == QUICK_COUNT_DUE_KEYS:
            self.cut.append(TaskStatus.PENDING)
            after = max(found[-1].key, keys.ready_minute_prefix(minute_of(self.now)))
            later = (each.entry for each in self.ledger.entries(after=after))
            found += islice(later, QUICK_COUNT_FUTURE_KEYS)
        self.listed_keys += len(found)
        return found

    def _with_late_counts(self, entries: Iterable[Entry]) -> Iterator[tuple[Entry, int]]:
        """Yield each entry with the number of its late tasks."""
        past = []
        for entry in entries:
            if may_be_late(entry, self.now):
                past.append(entry)
            else:
                yield entry, 0
        everything = Selection.of({})
        found = _count_late_by_batch(self.ledger, self.now, past, everything, LATE_SAMPLE_BATCHES)
        self.late_sample_requests = 2 * min(len(found), LATE_SAMPLE_BATCHES)
        for entry in past:
            yield entry, found.pop(entry.batch_id, 0)  # once, though a batch may have two entries

    def _estimate_from_index(self, entries: Iterable[Entry]) -> None:
        """Count from the index, and take the running tasks from live workers' heartbeats."""
        self.is_estimate = True
        now = self.now
        alive = (each for each in self.workers if not each.is_lapsed_at(now))
        reported = {task_id: each for each in alive for task_id in each.running}
        running = Counter(map(keys.batch_id_of_task, reported))
        started: dict[str, Counts] = {}  # by batch, which may have an old entry beside its own
        seen: set[tuple[str, int]] = set()
        for entry, late_tasks in self._with_late_counts(entries):
            # Sweepers that raced to plan a scheduled run each left an entry. Count it once.
            if keys.is_derived_id(entry.batch_id):
                if (entry.batch_id, entry.generation) in seen:
                    continue
                seen.add((entry.batch_id, entry.generation))
            not_pending = running[entry.batch_id]
            is_parked = not_pending > 0 and entry.due > now.timestamp()
            counted = evolve(entry, minute=minute_of(now), micros=None) if is_parked else entry
            backlog = Backlog(entry.task_type)
            backlog.count(counted, now, not_pending=not_pending, late=late_tasks)
            self.tally.add(backlog, entry.name, entry.limit)
            if not_pending:
                started[entry.batch_id] = self.tally.counts_of(entry.task_type, entry.name)
        known = self.tally.by_name()
        for task_id, record in reported.items():
            counts = started.get(keys.batch_id_of_task(task_id))
            # Short tasks have ended since the heartbeat, and others have taken their threads.
            if counts is None and task_id in record.names:
                types = possible_task_types(record, task_id, known)
                if len(types) == 1:
                    counts = self.tally.counts_of(types[0], str(record.names[task_id]))
            if counts is None:
                self.running_of_unknown_type += 1
            else:
                counts.unfinished.running += 1

    def count_ended(
        self,
        requests: int,
        announce_reads: Callable[[int], object],
        on_ended: Callable[[Task], object],
        *,
        can_sample: bool,
    ) -> None:
        store = self.ledger.store
        index = EndedIndex(self.ledger)
        since = minute_of(self.now - ENDED_COUNT_WINDOW)
        found = {}
        for status in INDEXED_STATUSES:
            if isinstance(store, SqlStore) and sql.has_more_keys_than(
                store, keys.ended_prefix(status), MAX_EXACT_BATCHES
            ):
                sql.count_ended(store, self.tally, status, since)
            else:
                most = QUICK_COUNT_ENDED_KEYS if can_sample else None
                found[status] = list(islice(index.walk(status, since), most))
                if len(found[status]) == most:
                    self.cut.append(status)
        key_count = sum(map(len, found.values()))
        if not (can_sample or abilities_of(store).bulk_reads):
            announce_reads(key_count)
        reads = requests - (self.listed_keys + key_count) // PAGE
        # The rarest status first: what it does not need of its share is left for the others.
        rarest_first = sorted(found, key=lambda status: len(found[status]))
        for number, status in enumerate(rarest_first):
            listed = found[status]
            share = reads // (len(found) - number)
            size = min(len(listed), share) if can_sample else len(listed)
            reads -= size
            if size < len(listed):
                self.sampled.append(status)
            sample = (listed[step * len(listed) // size] for step in range(size))
            counts: Counter[tuple[str, str]] = Counter()
            for task in index.tasks_of_each(sample):
                counts[task.task_type, task.name] += 1
                on_ended(task)
            for names, seen in counts.items():
                self.tally.counts_of(*names).ended[status] += round(seen * len(listed) / size)


def _count_late_by_batch(
    ledger: Ledger, now: datetime, entries: list[Entry], wanted: Selection, reads: int
) -> Counter[str]:
    """Return, by batch id, how many tasks are past their deadline and will match `wanted`.

    They are matched as if they had expired. At most `reads` batches are read, and the numbers of
    the others are estimated.
    """

    def count_in(entry: Entry) -> int:
        batch = listing.read_batch(ledger, entry.batch_id, entry)
        if batch is None:
            return 0
        leases = ledger.workers.leases(batch, now)
        try:
            return sum(
                wanted.matches(changed(task, status=TaskStatus.EXPIRED, updated_at=now))
                for task in batch.tasks
                if is_late(task, now, leases)
            )
        except SINGLE_BATCH_ERRORS as error:  # a filter on the input may have to read it
            ledger.log_skipped(entry.batch_id, error)
            return 0

    past = (each for each in entries if may_be_late(each, now) and wanted.may_match(each))
    return _extrapolate_late({each.batch_id: each for each in past}.values(), count_in, reads)


def _extrapolate_late(
    entries: Iterable[Entry], count: Callable[[Entry], int], reads: int
) -> Counter[str]:
    """Count the late tasks in a sample of batches, and extrapolate to similar batches.

    Keys alone can't tell: the task whose deadline a key shows may have run, and the batch's other
    tasks may have no deadline.
    """
    groups: dict[tuple[str, int], list[Entry]] = defaultdict(list)
    for entry in sorted(entries, key=attrgetter("batch_id")):  # ids start with random digits
        groups[entry.name, entry.count.bit_length()].append(entry)
    largest_first = sorted(groups.values(), key=lambda group: -len(group) * group[0].count)
    from_groups_in_turn = filter(None, chain.from_iterable(zip_longest(*largest_first)))
    sample = islice(from_groups_in_turn, reads)
    read = dict(act_on_each(lambda entry: (entry.batch_id, count(entry)), sample, name="stats"))

    def share_in(group: list[Entry], default: float) -> float:
        size = sum(each.count for each in group if each.batch_id in read)
        return sum(read.get(each.batch_id, 0) for each in group) / size if size else default

    found = Counter(read)
    overall = share_in([*chain(*largest_first)], 0)
    for group in largest_first:
        share = share_in(group, overall)
        remainder = 0.5  # rounds the group's total to the nearest task
        for entry in group:
            if entry.batch_id not in read:
                number, remainder = divmod(remainder + share * entry.count, 1)
                found[entry.batch_id] = int(number)
    return found


def read_busiest_limits(
    ledger: Ledger,
    ready: Mapping[str, int],
    names: Mapping[str, str],
    alive: Iterable[WorkerRecord],
    now: datetime,
) -> tuple[tuple[LimitUse, ...], int]:
    """Read the busiest limits. Return them, and how many others are in use.

    For each limit with due or running tasks, `ready` has the number of due tasks, and `names` the
    name of one task.
    """
    workers = {each.id: each for each in alive}
    held = {key for each in workers.values() for key in each.limits}
    in_use = sorted(
        (key for key in held.union(ready) if key.isascii() and key.isalnum()),
        key=lambda key: (-ready.get(key, 0), key not in held, key),
    )

    def read(key: str) -> LimitUse:
        record = ledger.limits.read(key).record
        valid = (
            holder
            for holder in record.holders
            if now < holder.until
            or slots.worker_renews_slots(key, workers.get(holder.worker_id), now)
        )
        return LimitUse(
            key=key,
            name=record.name,
            value=record.value,
            concurrency=record.concurrency,
            rate=record.rate,
            holders={each.worker_id: each.slots for each in valid if each.slots},
            ready=ready.get(key, 0),
            task_name=names.get(key, ""),
        )

    busiest = read_each(ledger.store, read, in_use[:MAX_REPORTED_LIMITS])
    return tuple(busiest), len(in_use[MAX_REPORTED_LIMITS:])
