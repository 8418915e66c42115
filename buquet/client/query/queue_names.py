"""Selects tasks by the names of their queues, which tasks do not store."""

from __future__ import annotations

from collections.abc import Mapping

from attrs import define, field

from buquet.core import texts
from buquet.core.records import queue_of
from buquet.errors import InvalidOptions

_ADVICE = "Start a worker of 0.4 or later, run this where the functions are known, or use the type."


@define(eq=False)
class QueueFilter:
    """Matches the task types of some queues, and remembers the types that it could not place."""

    names: tuple[str, ...]
    queue_by_type: Mapping[str, str]
    _met: set[str] = field(factory=set, init=False)
    _unplaced: set[str] = field(factory=set, init=False)

    def has(self, task_type: str) -> bool:
        """Return whether a type is known to belong to one of the queues."""
        name = queue_of(task_type, self.queue_by_type)
        if name is None:
            self._unplaced.add(task_type)
        else:
            self._met.add(name)
        return name in self.names

    @property
    def unknown(self) -> list[str]:
        """The names that no known function has, and no task of `django.tasks` so far."""
        return sorted(set(self.names) - self._met - set(self.queue_by_type.values()))

    @property
    def notice(self) -> str:
        """Why tasks may be missing so far; empty if none are."""
        if unknown := self.unknown:
            known = sorted({*self.queue_by_type.values(), *self._met})
            others = f" Known queues: {', '.join(known)}." if known else ""
            return (
                f"Can't tell which task types queue {unknown[0]!r} has: neither a live worker nor "
                f"this process knows it.{others} {_ADVICE}"
            )
        if not self._unplaced:
            return ""
        types = texts.some(sorted(self._unplaced))
        return f"Can't tell the queue of {types}, so those tasks are left out. {_ADVICE}"

    def require_known(self) -> None:
        """Keep a finished search for an unknown queue from passing for an empty queue.

        Raises:
            InvalidOptions: if a name is still unknown.
        """
        if self.unknown:
            raise InvalidOptions(self.notice)
