"""The slots and starts that a worker has under one key of a shared limit."""

import math
from bisect import bisect_right

from attrs import define, field

from buquet.core.slots import RATE_RESERVATION_SECONDS

RESERVED_START_VALID_SECONDS = 1.0
"""How long after its time a reserved start may still be used. If starts never lapsed, a worker
could use many overdue ones at once, and exceed the rate."""

SLOT_CONFIRM_SECONDS = 10.0
"""How long a worker may reuse its slots for further tasks, before it reads the limit again to see
whether peers are waiting. Otherwise a worker with a backlog would keep out a type that only a peer
serves."""


@define(eq=False)
class Grant:
    """The slots and start times of one limit key."""

    seen_at: float
    concurrency: int | None = field(default=None, init=False)
    spacing: float = field(default=0.0, init=False)
    """The seconds between two starts under the limit's rate; 0 if it has none. Like `concurrency`,
    it is unknown until the first `LimitRequest` for the key."""
    slots: int = field(default=0, init=False)
    used_slots: int = field(default=0, init=False)
    """How many claims the worker has under the key, or is making."""
    stored_slots: int | None = field(default=None, init=False)
    """How many slots the limit's record in the store gives this worker; after an unclear write, the
    most that it may give. 0 means that the worker is queued for a slot, and None that it is not in
    the record."""
    is_stored_count_certain: bool = field(default=True, init=False)
    """Whether `stored_slots` is known to be right. False from a failed write or a lapsed lease to
    the next write."""
    starts: list[float] = field(factory=list, init=False)
    unused_start: float = field(default=0.0, init=False)
    """The time of an unused start that is being given back; otherwise 0. Starts are given back only
    if the rate spaces them more than `RATE_RESERVATION_SECONDS` apart."""
    write_id: str = field(default="", init=False)
    """The id of this worker's last write."""
    confirmed_at: float = field(default=0.0, init=False)
    idle_since: float = 0.0
    """When all of the worker's slots were last in use."""
    is_busy: bool = field(default=False, init=False)
    """Whether a thread is reading or writing the stored limit."""
    slots_refused_since: float = field(default=math.inf, init=False)
    ask_for_slots_at: float = field(default=0.0, init=False)
    ask_for_starts_at: float = field(default=0.0, init=False)
    """When to ask the store for starts again, after the rate had none left. A failed request sets
    it too, since no request for slots is made before this time either."""

    def spare_slots(self, now: float, ending_count: int = 0) -> float:
        """Return how many more claims the slots allow, once `ending_count` claims have ended."""
        if self.concurrency is None:  # the limit has only a rate, or is still unknown
            return math.inf if self.spacing else 0
        is_confirmed = now < self.confirmed_at + SLOT_CONFIRM_SECONDS
        return self.slots - self.used_slots + ending_count if is_confirmed else 0

    def count_stale_starts(self, now: float) -> int:
        """Return how many of the reserved starts are too old to use."""
        return bisect_right(self.starts, now - RESERVED_START_VALID_SECONDS)

    def lacks_starts(self, now: float) -> bool:
        """Return whether the limit has a rate, and no reserved start is left to use."""
        return bool(self.spacing) and self.count_stale_starts(now) == len(self.starts)

    def is_worth_a_request(self, now: float) -> bool:
        """Return whether asking the store now might gain the slot or start that a task lacks."""
        if self.is_busy or now < self.ask_for_starts_at:  # a request is under way, or has to wait
            return False
        if self.spare_slots(now) > 0:  # only a start can be missing
            return self.lacks_starts(now)
        return self._might_gain_slot(now)

    def _might_gain_slot(self, now: float) -> bool:
        """Return whether the worker has an unconfirmed slot, or it is time to ask for another."""
        has_slot_to_confirm = self.used_slots < self.slots
        uses_whole_limit = self.used_slots >= (self.concurrency or math.inf)
        return has_slot_to_confirm or (not uses_whole_limit and now >= self.ask_for_slots_at)

    @property
    def is_queued_for_slot(self) -> bool:
        """Whether the limit's record lists this worker as waiting for a slot."""
        return self.stored_slots == 0

    @property
    def has_unused_slots_or_starts(self) -> bool:
        """Whether the worker has anything to give back, including its place in the line."""
        has_unused_slots = (self.stored_slots or 0) > self.used_slots
        has_returnable_start = bool(self.starts) and self.spacing > RATE_RESERVATION_SECONDS
        return self.is_queued_for_slot or has_unused_slots or has_returnable_start
