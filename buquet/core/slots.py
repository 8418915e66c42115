"""The stored state of a shared limit: its slot holders, and its reserved start times."""

from collections.abc import Mapping
from datetime import datetime
from itertools import takewhile
from typing import Any

from attrs import evolve, field, frozen

from buquet.core.records import WorkerRecord
from buquet.core.times import moment

RATE_RESERVATION_SECONDS = 1.0
"""Under a shared rate limit, a worker reserves start times for several tasks with one write. They
span at most this many seconds, and the first is at most this far in the future."""


@frozen
class Holder:
    """A worker's slots of a shared concurrency limit. With zero, it waits in line for a slot."""

    worker_id: str
    slots: int
    until: datetime = field(converter=moment)
    """When the worker loses its slots, unless its heartbeats renew them."""
    extra: Mapping[str, Any] = field(factory=dict, repr=False)


@frozen(kw_only=True)
class LimitRecord:
    """The stored state of a shared limit. A limit with `per` has a record for each value."""

    name: str = ""
    value: str = ""
    concurrency: int | None = None
    rate: str | None = None
    """The limit's rate. Like `name`, `value` and `concurrency`, it is stored only for display:
    workers enforce the limit that their own code declares."""
    holders: tuple[Holder, ...] = ()
    last_start: float = 0.0
    """The latest start time that any worker has reserved under the rate limit, in epoch seconds.
    The next start is computed from it, so a changed rate applies at once."""
    write: str = ""
    """Random digits, so that no two writes have the same etag."""
    extra: Mapping[str, Any] = field(factory=dict, repr=False)

    def slots_allowed_for(self, worker_id: str, concurrency: int) -> int:
        """Return how many slots a worker may hold, leaving one for each worker that waits ahead."""
        held = sum(each.slots for each in self.holders if each.worker_id != worker_id)
        line = (each.worker_id for each in self.holders if not each.slots)
        ahead = len(list(takewhile(lambda each: each != worker_id, line)))
        return max(concurrency - held - ahead, 0)

    def with_holder(self, worker_id: str, slots: int | None, until: datetime) -> LimitRecord:
        """Return the record with the worker holding `slots` slots, or removed if that is None."""
        others = tuple(each for each in self.holders if each.worker_id != worker_id)
        own = () if slots is None else (Holder(worker_id, slots, until),)
        return evolve(self, holders=others + own)


def worker_renews_slots(key: str, record: WorkerRecord | None, now: datetime) -> bool:
    """Return whether a worker is alive, and its heartbeat renews its slots of the limit `key`.

    The worker's record must list `key`. Otherwise an unclear write that the worker has given up on
    would hold a slot for as long as the worker lives.
    """
    return record is not None and not record.is_lapsed_at(now) and key in record.limits
