"""Groups due batches into lanes, so that a worker can keep part of a long backlog in memory.

The batches in a lane differ only in age, so the worker needs only the oldest. The index position at
which a lane was truncated is called its cut. When the lane runs low, the worker lists the index
again from that position, which is called a refill.

If the backlog were truncated as a whole, a new task with a higher priority would be left out.
"""

import math
from collections.abc import Collection
from typing import NamedTuple

from attrs import define, field

from buquet.core.keys import EntrySortKey
from buquet.worker.messages import Candidate

ALL_TENANTS = "*"

NO_TENANT = ""
"""The tenant of all tasks without `fair`."""

NO_TTL = 0
"""The `ttl_class` of tasks without a deadline."""

RECOVERED = -1
"""The `ttl_class` of recovered tasks. In the lane of a long backlog, they would be truncated."""

RELEASED = -2
"""The same for released tasks without a deadline. Those with a deadline share `RECOVERED`."""


class LaneKey(NamedTuple):
    """Identifies a lane by what its candidates have in common.

    They wait for the same things, so if the lane's first candidate may not start, none may.
    """

    priority: float
    ttl_class: int = NO_TTL
    kind: str = ""
    """The kind of the lane's tasks, if that kind has a shared or per-process limit; else empty."""
    limit: str = ""
    """The key of the tasks' shared limit, if the worker is using it or asking for it; else
    empty."""

    @property
    def is_restricted(self) -> bool:
        """Whether a free thread isn't enough to start the tasks: they have a limit, or are late."""
        return bool(self.kind)

    def without_limit_key(self) -> LaneKey:
        """Return the lane that is shared by all limit keys that the worker isn't using."""
        return self._replace(limit="")


LATE = LaneKey(-math.inf, kind="(late)")
"""The lane of the batches that are read only to expire their tasks."""

WAITING = LaneKey(-math.inf, kind="(waiting)")
"""The lane of the batches whose shared limit will have no room for a while. They stay in the table,
but not in the ready queue. In an ordinary lane, they would take up the memory that is needed for
tasks that can start."""


class Stock(NamedTuple):
    """The batches that a worker expects to run before it has to list a lane again."""

    queued_keys: set[str]
    low_mark: int

    @property
    def spare(self) -> int:
        """How many more of the batches may leave the ready queue."""
        return len(self.queued_keys) - self.low_mark


@define
class Lane:
    """The range of the index that a lane's candidates cover, and when the lane needs a refill."""

    first_position: EntrySortKey | None = None
    last_position: EntrySortKey | None = None
    """The index position of the lane's last due candidate, when the table was last arranged."""
    tasks: int = 0
    """About how many tasks the lane has, including those whose entries did not fit in memory."""
    stocks: dict[str, Stock] = field(factory=dict)
    """For `ALL_TENANTS`, and for each tenant whose entries were truncated."""
    is_low: bool = False
    """Whether a stock has reached its low mark, so that the lane must be listed again now."""
    refill_needed_at: float = math.inf
    """When the lane must be listed again, even if it isn't low."""
    is_refilling: bool = False
    cuts: dict[str, EntrySortKey] = field(factory=dict)
    """Where each tenant's entries were truncated. With a single position, one tenant's backlog
    would hide the newer entries of the others. `ALL_TENANTS` is used if there isn't even room for
    one entry per tenant."""
    _refilled_tenants: Collection[str] = ()
    """The tenants whose entries were truncated when the last refill began."""
    rows_per_tenant: int = 0
    """How many rows each tenant kept when the lane was last truncated; 0 if it had only one."""

    @property
    def cut(self) -> EntrySortKey | None:
        """The position from which the lane's entries may be missing from memory."""
        return min(self.cuts.values(), default=None)

    def hides(self, candidate: Candidate) -> bool:
        """Return whether a candidate is in the part of the lane that isn't kept in memory."""
        cuts = (self.cuts.get(candidate.tenant), self.cuts.get(ALL_TENANTS))
        return any(cut and candidate.entry.position >= cut for cut in cuts)

    def add_cut(self, tenant: str, position: EntrySortKey, *, max_cuts: int) -> None:
        """Record that a tenant's entries may be missing from a position on."""
        self.cuts[tenant] = min(self.cuts.get(tenant, position), position)
        # Merge the cuts, or they would pile up in a worker that never refills this lane.
        if len(self.cuts) > max_cuts:
            self.cuts = {ALL_TENANTS: min(self.cuts.values())}

    def begin_refill(self) -> None:
        """Forget where the lane was truncated, so that a scan can add the missing entries."""
        self._refilled_tenants = tuple(self.cuts)
        self.cuts = {}
        self.refill_needed_at = math.inf
        self.is_refilling = True

    @property
    def refill_end(self) -> EntrySortKey | None:
        """The position at which a refill may stop, since the lane is full again; else None."""
        if ALL_TENANTS in self.cuts:  # no tenant has room for later entries
            return self.cuts[ALL_TENANTS]
        # Otherwise, each tenant that the refill is for must have been truncated again.
        is_full = self.cuts and all(tenant in self.cuts for tenant in self._refilled_tenants)
        return max(self.cuts.values()) if is_full else None

    def note_dequeued(self, candidate: Candidate, *, is_read: bool) -> None:
        """Record that a batch has left the ready queue, or was demoted in it."""
        # A lane that fits in memory is listed only to save reads. If expiries and peers' claims
        # made it low too, a large fleet's listings would keep its store overloaded.
        if not (is_read or self.cuts):
            return
        for tenant in (ALL_TENANTS, candidate.tenant):
            if stock := self.stocks.get(tenant):
                stock.queued_keys.discard(candidate.entry.key)
                self.is_low |= stock.spare <= 0

    def forget_stocks(self) -> None:
        """Record that the lane has just been listed, or needn't be."""
        self.stocks = {}
        self.is_low = False

    @property
    def is_partial(self) -> bool:
        """Whether some of the lane's entries may be missing from memory."""
        return bool(self.cuts) or self.is_refilling

    @property
    def refill_at(self) -> float:
        """When to list the lane's oldest entries again."""
        return 0 if self.is_low else self.refill_needed_at

    def with_hidden_tasks(self, candidates: list[Candidate]) -> list[Candidate]:
        """Return the candidates, with the tasks that aren't in memory added to one of them.

        Without those tasks, a deadline behind a long backlog would seem safe. They go to the last
        candidate of a truncated tenant, whose deadline is most like theirs.
        """
        hidden_tasks = max(self.tasks - sum(each.tasks for each in candidates), 0)
        of_cut_tenants = (each for each in reversed(candidates) if each.tenant in self.cuts)
        last_candidate = next(of_cut_tenants, candidates[-1])
        stand_in = last_candidate._replace(tasks=last_candidate.tasks + hidden_tasks)
        return [stand_in if each is last_candidate else each for each in candidates]


def ttl_class(candidate: Candidate) -> int:
    """Return a number that groups candidates whose times to live differ by under a fifth."""
    entry = candidate.entry
    if candidate.is_recovered:
        return RECOVERED
    is_released = entry.tail and candidate.due < entry.due  # its key records an earlier wait
    if is_released:
        return RELEASED if candidate.can_wait else RECOVERED
    if entry.expires is None:
        return NO_TTL
    return int(4 * math.log2(max(entry.expires - entry.due, 4)))
