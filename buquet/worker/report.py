"""The report of a run or a drain."""

from collections.abc import Mapping
from datetime import datetime

from attrs import field, frozen

from buquet.pickles import public


@public
@frozen
class RunReport:
    """What a call to `Worker.run` or `Worker.drain` did, and what it left for later."""

    left: int
    """How many tasks the run left for later, because it retried or rescheduled them, or because a
    limit was holding them back when it ended. This is always 0 unless the run is a burst or a
    drain."""
    done: Mapping[str, int] = field(factory=dict)
    """How many tasks were `completed`, `failed`, `retried` and so on, as in `{"completed": 3}`."""
    has_done_enough: bool = field(default=False, repr=False)
    """Whether the run ended because of `max_tasks` or `max_memory`. More tasks may be due."""
    next_due_at: datetime | None = field(default=None, repr=False, eq=False)
    """When to start the next burst, by the store's clock. This is the current time if work may be
    left, or None if no task will become due by itself. It is only set by a burst or a run with
    `max_time`."""
