"""The object of a shared limit: who holds its slots, and how far starts are reserved."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from itertools import takewhile
from typing import Any

from attrs import evolve, field, frozen

from buquet.core.records import WorkerRecord
from buquet.core.times import moment

RESERVATION_SECONDS = 1.0
"""How many seconds' worth of starts one write reserves at most, and how far ahead they begin."""


@frozen
class Holder:
    """A worker that holds slots. With zero slots, it is in line for the next free slot."""

    worker_id: str
    slots: int
    until: datetime = field(converter=moment)
    """When the hold ends, unless the worker's heartbeats renew it."""
    extra: Mapping[str, Any] = field(factory=dict, repr=False)


@frozen(kw_only=True)
class LimitRecord:
    """The state of one limit, for one value of its `per`."""

    name: str = ""
    value: str = ""
    concurrency: int | None = None
    rate: str | None = None
    """`name`, `value`, `concurrency` and `rate` are only for display. Workers follow their code."""
    holders: tuple[Holder, ...] = ()
    last_start: float = 0.0
    """The latest reserved start, in epoch seconds. So a new rate applies at once."""
    write: str = ""
    """Random digits, so that no two writes have the same etag."""
    extra: Mapping[str, Any] = field(factory=dict, repr=False)

    def slots_for(self, worker_id: str, concurrency: int) -> int:
        """Return how many slots a worker may hold. One stays free for each worker ahead in line."""
        held = sum(each.slots for each in self.holders if each.worker_id != worker_id)
        line = (each.worker_id for each in self.holders if not each.slots)
        ahead = len(list(takewhile(lambda each: each != worker_id, line)))
        return max(concurrency - held - ahead, 0)

    def with_holder(self, worker_id: str, slots: int | None, until: datetime) -> LimitRecord:
        """Return the record with a worker's number of slots; with None, without the worker."""
        others = tuple(each for each in self.holders if each.worker_id != worker_id)
        own = () if slots is None else (Holder(worker_id, slots, until),)
        return evolve(self, holders=others + own)


def is_renewed(key: str, record: WorkerRecord | None, now: datetime) -> bool:
    """Return whether a worker's heartbeats keep its slots of a limit.

    The worker's record must list `key`. Otherwise an unclear write that the worker has given up on
    would hold a slot for as long as the worker lives.
    """
    return record is not None and not record.is_lapsed_at(now) and key in record.limits
