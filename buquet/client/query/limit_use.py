"""The holders of shared limits, and how many tasks wait for them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime

from attrs import frozen

from buquet.core import slots
from buquet.core.records import WorkerRecord
from buquet.ledger.ledger import Ledger

MAX_LIMITS = 20
"""How many limits are read. The limits with the most waiting tasks come first."""


@frozen(kw_only=True)
class LimitUse:
    """A shared limit, for one value of its `per`."""

    key: str
    name: str
    """The limit's name. Until a worker has used this value of `per`, the name, value, concurrency
    and rate are empty."""
    value: str
    concurrency: int | None
    rate: str | None
    holders: dict[str, int]
    """How many slots each worker holds, by its id."""
    ready: int
    """How many tasks are due and need it."""
    task_name: str = ""
    """The name of a due or running task that needs it, if there is one."""

    @property
    def label(self) -> str:
        """The limit's display name."""
        return (
            f"{self.name} {self.value}".strip()
            or f"{self.key[:8]} for {self.task_name or 'no task'}"
        )

    @property
    def terms(self) -> str:
        """The held slots and the rate, in words."""
        held = (
            f"{sum(self.holders.values())} of {self.concurrency} held" if self.concurrency else ""
        )
        return ", ".join(filter(None, (held, self.rate)))


def busiest(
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
            each
            for each in record.holders
            if now < each.until or slots.is_renewed(key, workers.get(each.worker_id), now)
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

    return tuple(map(read, in_use[:MAX_LIMITS])), len(in_use[MAX_LIMITS:])
