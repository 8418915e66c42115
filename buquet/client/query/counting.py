"""The steps of a count that several kinds of store share: reading, sampling and estimating."""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from functools import partial
from itertools import chain, islice, takewhile, zip_longest
from operator import attrgetter

from attrs import define, evolve, field

from buquet.client.query import listing
from buquet.client.query.candidates import ListedEnded, walk_ended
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
from buquet.core.backlog import Backlog, is_late
from buquet.core.index import PARK_AHEAD_BY, entry_of
from buquet.core.keys import Entry, minute_of
from buquet.core.model import Batch, Task, TaskStatus, changed
from buquet.core.records import ALL_TASK_TYPES, QUEUE_PAUSE_PREFIX, WorkerRecord, pause_ends
from buquet.ledger.ledger import Ledger
from buquet.ledger.reader import SINGLE_BATCH_ERRORS
from buquet.store import PAGE

MAX_EXACT_BATCHES = 100
"""Up to this many unfinished batches, `stats` reads them all and counts exactly."""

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
    counter: TaskCounter,
    count_unfinished: Callable[[TaskCounter], None],
    count_ended: Callable[[TaskCounter], None],
    queue_by_type: Mapping[str, str],
    only: QueueFilter | None,
) -> Stats:
    """Count unfinished tasks, and the tasks that ended in the last day, with a store's two methods.

    `only` restricts the tasks, workers, limits and pauses to some queues.
    """
    ledger = counter.ledger
    if only:
        counter.tally = Tally(only.matches)
        queue_by_type = {key: name for key, name in queue_by_type.items() if name in only.names}
    count_unfinished(counter)
    unfinished = counter.tally.unfinished_by_type()
    alive = counter.live_workers
    limits, other_limits = read_busiest_limits(
        ledger, counter.tally.ready_count_by_limit, counter.tally.name_by_limit, alive, counter.now
    )
    counter.spent_requests += len(limits)
    count_ended(counter)
    running = sum(backlog.running for backlog in unfinished.values())
    by_name = counter.tally.by_name()
    pending_types = {counts.task_type for counts in by_name if counts.unfinished.pending}
    served_types = {task_type for record in alive for task_type in record.task_types}
    paused = ledger.control.read().paused
    found = Stats(
        unfinished=unfinished,
        running=running + counter.running_of_unknown_type,
        workers=len(alive),
        ended=counter.tally.ended_by_type(),
        paused=tuple(paused),
        paused_until=pause_ends(paused),
        is_estimate=counter.is_estimate,
        by_name=by_name,
        unserved=tuple(sorted(pending_types - served_types)),
        limits=limits,
        other_limits=other_limits,
        sampled=tuple(counter.sampled),
        cut=tuple(counter.cut),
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


def count_late(ledger: Ledger, wanted: Selection, reads: int | None = None) -> LateCount:
    """Count the late tasks that will match `wanted`, by reading up to `reads` overdue batches."""
    now = ledger.now()
    last = minute_of(now + PARK_AHEAD_BY)
    due = takewhile(lambda listed: listed.entry.minute <= last, ledger.entries())
    entries = [each.entry for each in islice(due, QUICK_COUNT_DUE_KEYS)]
    if reads is None:
        reads = MAX_EXACT_BATCHES if len(entries) <= MAX_EXACT_BATCHES else LATE_SAMPLE_BATCHES
    found = _count_late_by_batch(ledger, now, entries, wanted, reads)
    return LateCount(found.total(), len(found) > reads, len(entries) == QUICK_COUNT_DUE_KEYS)


@define
class TaskCounter:
    """One count: its numbers, how exact they are, and the steps that all kinds of store share."""

    ledger: Ledger
    now: datetime
    workers: Collection[WorkerRecord]
    is_quick: bool = False
    """Whether to bound the requests for unfinished tasks, for a view that refreshes constantly."""
    can_sample_ended: bool = False
    """Whether to bound the requests for ended tasks."""
    announce_reads: Callable[[int], object] = lambda _: None
    """Is told how many ended batches an exact count is about to read one by one."""
    on_ended: Callable[[Task], object] = lambda _: None
    """Is called with each ended task that is read."""
    tally: Tally = field(factory=Tally)
    is_estimate: bool = False
    sampled: list[TaskStatus] = field(factory=list)
    cut: list[TaskStatus] = field(factory=list)
    running_of_unknown_type: int = 0
    """Running tasks that are known only from heartbeats, which do not tell their type."""
    listed_keys: int = 0
    """How many index keys have been listed so far, if the count `is_quick`."""
    spent_requests: int = 0
    """An upper bound for the requests spent on sampling late batches and reading limits."""

    @property
    def live_workers(self) -> list[WorkerRecord]:
        """The workers whose leases have not lapsed."""
        return [record for record in self.workers if not record.is_lapsed_at(self.now)]

    def count_by_reading(self, batch_ids: Collection[str]) -> None:
        """Read batches one by one, and count their unfinished tasks."""
        read = partial(listing.read_batch, self.ledger)
        for batch in act_on_each(read, sorted(batch_ids), name="stats"):
            self.count_batch(batch)

    def count_batch(self, batch: Batch | None) -> None:
        """Count the unfinished tasks of a batch."""
        if batch is not None and batch.unfinished:
            leases = {record.id: record.lease_expires_at for record in self.workers}
            backlog = Backlog(batch.task_type)
            backlog.count_batch(batch, self.now, leases)
            self.tally.add(backlog, batch.name, entry_of(batch).limit)

    def sample_entries(self, entries: Iterator[Entry]) -> Iterable[Entry]:
        """Return all entries, or if the count is quick, the oldest and the next to come due."""
        if not self.is_quick:
            return entries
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
        self.spent_requests += 2 * min(len(found), LATE_SAMPLE_BATCHES)
        for entry in past:
            yield entry, found.pop(entry.batch_id, 0)  # once, though a batch may have two entries

    def estimate_from_index(self, entries: Iterable[Entry]) -> None:
        """Count from the index, and take the running tasks from live workers' heartbeats."""
        self.is_estimate = True
        now = self.now
        reported = {task_id: each for each in self.live_workers for task_id in each.running}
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

    def list_ended(self, status: TaskStatus) -> list[ListedEnded]:
        """List the last day's `ended` keys of a status; only the newest if the count may sample."""
        most = QUICK_COUNT_ENDED_KEYS if self.can_sample_ended else None
        since = minute_of(self.now - ENDED_COUNT_WINDOW)
        listed = list(islice(walk_ended(self.ledger.store, status, since), most))
        if len(listed) == most:
            self.cut.append(status)
        return listed

    def read_ended(
        self,
        found: Mapping[TaskStatus, list[ListedEnded]],
        tasks_of_each: Callable[[Iterator[ListedEnded]], Iterable[Task]],
        *,
        is_announced: bool = True,
    ) -> None:
        """Count the tasks under `ended` keys, or extrapolate from a sample if the count may."""
        key_count = sum(map(len, found.values()))
        if is_announced and not self.can_sample_ended:
            self.announce_reads(key_count)
        pages = (self.listed_keys + key_count) // PAGE
        reads = listing.MAX_FIRST_PAGE_REQUESTS - self.spent_requests - pages
        # The rarest status first: what it does not need of its share is left for the others.
        rarest_first = sorted(found, key=lambda status: len(found[status]))
        for number, status in enumerate(rarest_first):
            listed = found[status]
            share = reads // (len(found) - number)
            size = min(len(listed), share) if self.can_sample_ended else len(listed)
            reads -= size
            if size < len(listed):
                self.sampled.append(status)
            sample = (listed[step * len(listed) // size] for step in range(size))
            counts: Counter[tuple[str, str]] = Counter()
            for task in tasks_of_each(sample):
                counts[task.task_type, task.name] += 1
                self.on_ended(task)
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
