"""Which part of the index to list, and what a listing changes in the table.

While the due entries fit into a page, each poll lists them all. Beside a longer backlog, a poll
lists only the newest keys of each shard, and scans in the background see to the rest.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from enum import Enum, auto

from attrs import define, field

from buquet.core import index, keys
from buquet.core.dependencies import RECHECK_EVERY
from buquet.core.keys import Position
from buquet.ledger.reader import ListedEntry
from buquet.ledger.watermark import LOOK_BACK_EVERY
from buquet.store import PAGE, Listed
from buquet.worker.jobs import Candidate, LaneKey
from buquet.worker.plan.table import Lane, Table

OVERLAP = 5.0
"""Seconds by which polls of the newest keys overlap: an entry is written after its due time."""

SHORT_PAGE = 100
"""How many keys to ask for where few are of use: parsing the others takes time."""


class Kind(Enum):
    """The kinds of scans. One of each may be under way."""

    LOOK_BACK = auto()
    """From the very start, where a suspended process may have written. It may be slow, or fail."""
    REVIEW = auto()
    """From the watermark, for entries whose write took longer than polls overlap."""
    REFILL = auto()
    """The front of one lane."""
    POLL = auto()


@define(eq=False)
class Scan:
    """A listing under way, of the entries between two positions."""

    kind: Kind
    since: Position
    until: Position
    begun: float
    unseen: set[str]
    """The candidates in its range that it has not come across: at its end, they are gone."""
    is_whole: bool
    """Whether it covers all that is due and of use."""
    lane: Lane | None
    after: str | None
    """Where it goes on; None at its end."""
    limit: int
    resume_at: float = math.inf
    """When to go on after a failure."""
    size: int = 0
    waiting: list[ListedEntry] = field(factory=list)
    """The batches to recheck, which wait for dependencies."""
    tasks: Counter[LaneKey] = field(factory=Counter)


@define(eq=False)
class Scans:
    """The scans of one worker, and what they have learned about the index."""

    _table: Table
    _poll_max: float
    _is_thrifty: bool
    """Whether requests cost money. Then only the owner of a delayed batch wakes for it."""
    rechecks: bool = False
    """Whether look-backs have waiting tasks checked, since this worker has no sweeper."""
    _has_seen_waiting: bool = False
    under_way: dict[Kind, Scan] = field(factory=dict)
    polled_at: float = 0.0
    looked_back_at: float = 0.0
    poll_size: int = 0
    """How many keys the last poll has listed."""
    _reviewed_at: float = math.inf
    _seen_until: float = math.inf
    _arranged_at: float = math.inf
    _size: int = 0
    """How many keys the last whole scan had to pass."""

    @property
    def is_long(self) -> bool:
        """Whether more is due than fits into a page."""
        return self._size >= PAGE

    def due_at(self, kind: Kind) -> float:
        """Return when a scan in the background is next due."""
        lanes = self._table.lanes.values()
        if kind in self.under_way:
            return self.under_way[kind].resume_at
        if kind is Kind.LOOK_BACK:
            every = RECHECK_EVERY if self._has_seen_waiting else LOOK_BACK_EVERY
            return self.looked_back_at + every.total_seconds()
        if kind is Kind.REFILL:
            return 0 if any(lane.reads_left <= 0 for lane in lanes) else math.inf
        if not self.is_long:
            return math.inf
        pause = self._size / PAGE * self._poll_max  # so that it costs no more than idle polls
        return self._reviewed_at + (pause if any(lane.cut for lane in lanes) else min(pause, 60))

    def begin(self, kind: Kind, now: float, *, whole: bool = False) -> Scan:
        """Begin a scan, or resume the one that has failed. With `whole`, a poll lists all."""
        if scan := self.under_way.get(kind):
            scan.resume_at = math.inf
            return scan
        table, lane, limit, is_whole = self._table, None, PAGE, True
        self._reviewed_at = min(self._reviewed_at, now)
        self._seen_until = min(self._seen_until, now)
        watermark = (self._reviewed_at // 60 - index.WATERMARK_MINUTES) * 60
        since = min(
            [(watermark, ""), *(each.span[0] for each in table.lanes.values() if each.span)]
        )
        until = (now, "z")
        if kind is Kind.LOOK_BACK:
            since, self.looked_back_at, self._has_seen_waiting = (0, ""), now, False
        elif kind is Kind.REFILL:
            (lane, since, until), is_whole = self._open_lane(now), False
        elif kind is Kind.POLL and self.is_long and not whole:
            since, is_whole = (self._seen_until - OVERLAP, ""), False
        elif kind is Kind.POLL:
            limit = min(2 * self._size + SHORT_PAGE, PAGE)
        if kind is Kind.POLL or not self.polled_at:
            self.polled_at = self._arranged_at = now
        unseen = {key for key, each in table.rows.items() if each.entry.position >= since}
        after = keys.seek("", since, until)
        scan = Scan(kind, since, until, now, unseen, is_whole, lane, after, limit)
        return self.under_way.setdefault(kind, scan)

    def _open_lane(self, now: float) -> tuple[Lane, Position, Position]:
        """Lift the cut of the lane that is due for a refill. Return it, and the range to list."""
        table, end = self._table, (now, "z")
        lane = min(table.lanes.values(), key=lambda each: each.reads_left, default=Lane())
        (first, last), cut, lane.cut = lane.span or (end, end), lane.cut, None
        if cut is None:
            return lane, first, last
        # Only peers change what is in memory.
        return lane, min(cut, first) if table.line.roster.peers else cut, end

    def merge(self, scan: Scan, page: Sequence[Listed], now: float) -> set[str]:
        """Enter a page into the table, and find where to go on. Return the types that are due."""
        table, types = self._table, set()
        end = keys.ready_after(int(now + self._poll_max) // 60 + 1)
        for listed in page:
            if listed.key >= end:
                break
            scan.size += 1
            scan.unseen.discard(listed.key)
            each = table.rows.get(listed.key) or self._admit(scan, listed, now)
            if each and each.entry.due <= scan.begun:
                types.add(each.entry.task_type)
                if scan.is_whole or (scan.kind is Kind.POLL and each.entry.due > self._seen_until):
                    scan.tasks[each.lane] += each.count
        if scan.is_whole:  # so far
            self._size = max(self._size, scan.size)
            for name, tasks in scan.tasks.items():
                table.lanes[name].tasks = max(table.lanes[name].tasks, tasks)
        self._turn_page(scan, page)
        if scan.kind is Kind.POLL and scan.after and now - self._arranged_at > self._poll_max / 2:
            self._arranged_at = now
            table.arrange(now)  # threads don't wait for the end of a long poll
        return types

    def _admit(self, scan: Scan, listed: Listed, now: float) -> Candidate | None:
        if not self.rechecks and keys.only_waits(listed.key):
            return None
        entry = keys.parse_entry(listed.key)
        if entry is None or entry.due > now + self._poll_max:
            return None
        table, candidate = self._table, Candidate.listed(entry, listed.modified)
        if self.rechecks and entry.is_waiting:
            self._has_seen_waiting = True
            is_old = now - listed.modified.timestamp() >= RECHECK_EVERY.total_seconds()
            if scan.kind is Kind.LOOK_BACK and is_old:
                scan.waiting.append(ListedEntry(entry, listed.modified))
        if entry.due > now:
            is_own = table.line.roster.owns(entry)
            if (self._is_thrifty and not is_own) or len(table.rows) > PAGE:
                return None
        if scan.kind is Kind.POLL:
            candidate.polled_at = scan.begun
        table.add(candidate, now)
        return candidate

    def _turn_page(self, scan: Scan, page: Sequence[Listed]) -> None:
        if scan.lane and scan.lane.cut:
            scan.until = min(scan.until, scan.lane.cut)
        if len(page) < scan.limit:
            scan.after = None
            return
        first, last = page[0].key, page[-1].key
        scan.after = keys.seek(last, scan.since, scan.until)
        is_dense = keys.shard_of(last) - keys.shard_of(first) <= 1
        scan.limit = SHORT_PAGE if is_dense and scan.after != last else PAGE

    def finish(self, scan: Scan, now: float) -> None:
        """Remove the candidates that are gone, and put the others in order."""
        table = self._table
        del self.under_way[scan.kind]
        for key in scan.unseen:
            if key in table.rows and table.rows[key].entry.position < scan.until:
                table.remove(key)
        for name, lane in table.lanes.items():
            lane.tasks = scan.tasks[name] + (0 if scan.is_whole else lane.tasks)
            if lane is scan.lane or (scan.is_whole and not lane.cut):
                lane.reads_left = math.inf
        if scan.is_whole:
            self._size, self._reviewed_at = scan.size, max(self._reviewed_at, scan.begun)
        if scan.is_whole or scan.lane:
            table.line.note_listing()
        if scan.kind is Kind.POLL:
            self._seen_until, self.poll_size = scan.begun, scan.size
        refill = self.under_way.get(Kind.REFILL)
        if scan.lane or (refill and now > refill.begun + self._poll_max):
            table.awaited = -math.inf
        table.arrange(now)

    def fail(self, scan: Scan, now: float) -> None:
        """Note that a listing has failed. Whatever is wrong further back, polls must go on."""
        scan.resume_at, self._table.awaited = now + self._poll_max, -math.inf
        if scan.kind is Kind.POLL:
            del self.under_way[scan.kind]
            self._size = max(self._size, PAGE)
        self._table.arrange(now)
