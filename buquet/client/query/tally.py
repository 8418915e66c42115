"""Counts of tasks by name, and their sums by type."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable

from attrs import define, field, frozen

from buquet.core.backlog import Backlog, backlog_of
from buquet.core.index import INDEXED_STATUSES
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
    """Collects counts."""

    _is_wanted: Callable[[str], bool] = lambda _: True
    """Whether to count the tasks of a type."""
    _counts: dict[tuple[str, str], Counts] = field(factory=dict)
    ready_by_limit: Counter[str] = field(factory=Counter)
    """The due tasks of each shared limit that has due or running ones, by its key."""
    name_by_limit: dict[str, str] = field(factory=dict)
    """The name of one of those tasks."""

    def add(self, found: Backlog, name: str, limit: str) -> None:
        """Add unfinished tasks that have one name, and one limit or none."""
        self.of(found.task_type, name).unfinished.merge(found)
        if limit and (found.ready or found.running) and self._is_wanted(found.task_type):
            self.ready_by_limit[limit] += found.ready
            self.name_by_limit.setdefault(limit, name)

    def of(self, task_type: str, name: str) -> Counts:
        """Return the counts to add to."""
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
