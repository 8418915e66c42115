"""Counts of tasks: by name, by type, and of the late tasks that wait for a sweep."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from itertools import chain, islice, zip_longest
from operator import attrgetter

from attrs import define, field, frozen

from buquet.concurrency.fan_out import act_on_each
from buquet.core import texts
from buquet.core.backlog import Backlog, backlog_of
from buquet.core.index import INDEXED_STATUSES
from buquet.core.keys import Entry
from buquet.core.model import TaskStatus


@frozen
class Counts:
    """The tasks of one type that have one name."""

    task_type: str
    name: str
    """The function of a Django task, otherwise the type."""
    unfinished: Backlog
    ended: Counter[TaskStatus] = field(factory=Counter)
    """Failed, cancelled and expired tasks of the last day."""


def total(name: str, parts: Iterable[Counts]) -> Counts:
    """Add up counts of any types under one name."""
    found = Counts("", name, Backlog(""))
    for each in parts:
        found.unfinished.merge(each.unfinished)
        found.ended.update(each.ended)
    return found


@define
class Tally:
    """Collects counts by task type and name."""

    _is_wanted: Callable[[str], bool] = lambda _: True
    """Whether to count the tasks of a type."""
    _counts: dict[tuple[str, str], Counts] = field(factory=dict)
    ready_by_limit: Counter[str] = field(factory=Counter)
    """The due tasks of each shared limit that has due or running ones, by its key."""
    name_by_limit: dict[str, str] = field(factory=dict)
    """The name of one due or running task of each shared limit, by its key."""

    def add(self, found: Backlog, name: str, limit: str) -> None:
        """Add a backlog under its task name, and under its limit's key if there is one."""
        self.of(found.task_type, name).unfinished.merge(found)
        if limit and (found.ready or found.running) and self._is_wanted(found.task_type):
            self.ready_by_limit[limit] += found.ready
            self.name_by_limit.setdefault(limit, name)

    def of(self, task_type: str, name: str) -> Counts:
        """Return the mutable counts of a type and name."""
        found = self._counts.get((name, task_type))
        if found is None:
            found = Counts(task_type, name, Backlog(task_type))
            if self._is_wanted(task_type):
                self._counts[name, task_type] = found
        return found

    def by_name(self) -> tuple[Counts, ...]:
        """Return all counts, in the order of their names."""
        return tuple(self._counts[each] for each in sorted(self._counts))

    def unfinished_by_type(self) -> dict[str, Backlog]:
        """Add up the unfinished tasks of each type that has been counted so far."""
        found: dict[str, Backlog] = {}
        for each in self._counts.values():
            backlog_of(found, each.task_type).merge(each.unfinished)
        return found

    def ended_by_type(self) -> dict[TaskStatus, dict[str, int]]:
        """Add up the tasks that ended, by status and type."""
        found: dict[TaskStatus, dict[str, int]] = {status: {} for status in INDEXED_STATUSES}
        for each in self._counts.values():
            for status, number in each.ended.items():
                found[status][each.task_type] = found[status].get(each.task_type, 0) + number
        return found


@frozen
class Late:
    """The number of tasks that the next sweep will expire."""

    number: int = 0
    is_estimate: bool = False
    is_cut: bool = False
    has_workers: bool | None = field(default=None, eq=False)
    """Whether any worker is alive; None if their records were not read."""

    def advice(self, command: str) -> str:
        """Return advice on how to get a sweep."""
        if self.has_workers is False:
            return f"Start a worker, or run {command}."
        return f"Live workers sweep every minute by default. To sweep now, run {command}."

    @property
    def notice(self) -> str:
        """The sentence that views show for late tasks; empty if there are none."""
        if not self.number:
            unsure = "Some tasks may be waiting for a sweep, though a sample had none."
            return unsure if self.is_estimate else ""
        about = "At least " if self.is_cut else "About " if self.is_estimate else ""
        tasks = texts.count(
            self.number,
            "task is past its deadline and waits",
            "tasks are past their deadline and wait",
        )
        return f"{about}{tasks} for a sweep."


def may_be_late(entry: Entry, now: datetime) -> bool:
    """Return whether a batch may have a late task. Its key rounds the deadline up to a second."""
    return entry.has_expired_at(now + timedelta(seconds=1))


def by_batch(entries: Iterable[Entry], count: Callable[[Entry], int], reads: int) -> Counter[str]:
    """Count the late tasks in a sample of batches, and extrapolate to similar batches.

    A key can't tell: the task with its deadline may have run, and the others may have none.
    """
    groups: dict[tuple[str, int], list[Entry]] = defaultdict(list)
    for entry in sorted(entries, key=attrgetter("batch_id")):  # ids start with random digits
        groups[entry.name, entry.count.bit_length()].append(entry)
    largest_first = sorted(groups.values(), key=lambda group: -len(group) * group[0].count)
    sample = islice(filter(None, chain.from_iterable(zip_longest(*largest_first))), reads)
    read = dict(act_on_each(lambda each: (each.batch_id, count(each)), sample, name="stats"))

    def share_in(group: list[Entry], default: float) -> float:
        size = sum(each.count for each in group if each.batch_id in read)
        return sum(read.get(each.batch_id, 0) for each in group) / size if size else default

    found, overall = Counter(read), share_in([*chain(*largest_first)], 0)
    for group in largest_first:
        share, remainder = share_in(group, overall), 0.5
        for entry in group:
            if entry.batch_id not in read:
                number, remainder = divmod(remainder + share * entry.count, 1)
                found[entry.batch_id] = int(number)
    return found
