"""Counts the tasks that are past their deadline and wait for a sweep, from a sample if need be."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from itertools import chain, islice, zip_longest
from operator import attrgetter

from attrs import field, frozen

from buquet.concurrency.fan_out import act_on_each
from buquet.core import texts
from buquet.core.keys import Entry


@frozen
class Late:
    """How many tasks the next sweep will expire."""

    number: int = 0
    is_estimate: bool = False
    is_cut: bool = False
    has_workers: bool | None = field(default=None, eq=False)
    """Whether any worker is alive; None if their records were not read."""

    def advice(self, command: str) -> str:
        """Say how to get a sweep."""
        if self.has_workers is False:
            return f"Start a worker, or run {command}."
        return f"Live workers sweep every minute by default. To sweep now, run {command}."

    @property
    def notice(self) -> str:
        """What every view says of them; empty if there are none."""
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
    """Return whether a deadline in a batch may have passed. Its key rounds the first one up."""
    return entry.has_expired_at(now + timedelta(seconds=1))


def by_batch(entries: Iterable[Entry], count: Callable[[Entry], int], reads: int) -> Counter[str]:
    """Count the late tasks in some batches, and assume the same share in others like them.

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
