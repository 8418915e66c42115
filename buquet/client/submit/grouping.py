"""Sorts new tasks into groups that each fit in a batch."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator

from attrs import define, field

from buquet.client.submit.build import Item

BATCH_BYTES = 256 * 1024
"""How much input a batch holds, in bytes, unless a single task has more."""

OPEN_TASKS = 10_000
OPEN_BYTES = 32 * 1024 * 1024
"""How many tasks, and how much input, may wait for their batches to fill, over all types."""


def groups(found: Iterable[Item], batch_size: int) -> Iterator[list[Item]]:
    """Sort items into groups that each fit in a batch: one type, not too many, not too large.

    If the source raises, the groups so far are yielded first.
    """
    filling = _Filling(batch_size)
    try:
        for new in found:
            yield from filling.add(new)
    except Exception:
        yield from filling.all()
        raise
    yield from filling.all()


@define
class _Group:
    items: list[Item] = field(factory=list)
    size: int = 0


@define
class _Filling:
    """The groups that are being filled, one for each type, priority, labels and dependencies."""

    batch_size: int
    groups: dict[Hashable, _Group] = field(factory=dict)
    count: int = 0
    size: int = 0

    def add(self, new: Item) -> Iterator[list[Item]]:
        """Put an item into its group, and yield the groups that are full."""
        if new.is_unique:
            yield [new]
            return
        kind = new.task_type, new.options.get("priority", 0), new.labels, new.needs
        group = self.groups.get(kind)
        if group and group.size + new.size > BATCH_BYTES:
            yield self._close(kind)
        group = self.groups.setdefault(kind, _Group())
        group.items.append(new)
        group.size += new.size
        self.count += 1
        self.size += new.size
        if len(group.items) >= self.batch_size:
            yield self._close(kind)
        elif self.count >= OPEN_TASKS or self.size >= OPEN_BYTES:
            yield from self.all()

    def all(self) -> Iterator[list[Item]]:
        """Yield all groups as they are."""
        for kind in list(self.groups):
            yield self._close(kind)

    def _close(self, kind: Hashable) -> list[Item]:
        group = self.groups.pop(kind)
        self.count -= len(group.items)
        self.size -= group.size
        return group.items
