"""Passes the poll loop's listings on to the parts that track due batches and deadlines."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from attrs import define

from buquet.ledger.doorbell import DoorbellReading
from buquet.ledger.reader import ListedEntry
from buquet.store import Listed
from buquet.worker.messages import Candidate, PageRequest, PageResult, ScanKind
from buquet.worker.scheduler.backlog.table import Table
from buquet.worker.scheduler.finding.deadlines import Deadlines
from buquet.worker.scheduler.finding.overdue import Overdue
from buquet.worker.scheduler.finding.peeks import Peeks
from buquet.worker.scheduler.finding.rings import Rings
from buquet.worker.scheduler.finding.scans import Scans
from buquet.worker.scheduler.limits.rules import Rules
from buquet.worker.scheduler.load import Load


@define(eq=False)
class Finder:
    """Finds the due batches and the late ones."""

    _load: Load
    _table: Table
    _rules: Rules
    _scans: Scans
    _peeks: Peeks
    _rings: Rings
    _deadlines: Deadlines
    _overdue: Overdue
    _poll_max: float
    _sweeps: bool
    """Whether a thread outside the pool expires tasks on time."""

    def doorbell_read(self, reading: DoorbellReading | None, at: float) -> None:
        """Record the doorbell's reading at the time `at`; None if it is off or unreadable."""
        self._rings.note_reading(reading, at, self._scans.polled_at)

    def scan_begun(self, kind: ScanKind, *, whole: bool = False) -> PageRequest | None:
        """Begin a scan, or resume a failed one, and return its next page.

        With `whole`, a poll lists all due entries.
        """
        if kind is ScanKind.PEEK:
            self._rings.note_peek()
            return self._peeks.begin(
                self._load.now, self._scans.polled_at, self._scans.first_page_keys
            )
        if kind is ScanKind.POLL or not self._scans.polled_at:
            self._rings.note_poll()
        self._scans.begin(kind, self._load.now, whole=whole)
        return self._scans.next_page(kind)

    def page_listed(
        self, kind: ScanKind, page: Sequence[Listed], look_back_in: float = math.inf
    ) -> PageResult:
        """Add a page of listed keys to the table, and track their deadlines.

        If the page shows tasks that wait for dependencies, those need a periodic check, which only
        a scan of the whole index starts. The caller asks for one within `look_back_in` seconds.

        Returns:
            The next page to list, the types to warn about, and when to wake the expiry thread.
        """
        self._scans.ensure_look_back_by(self._load.now + look_back_in)
        if kind is ScanKind.PEEK:
            listed_entries = self._peeks.merge(page, self._load.now)
            next_page = self._peeks.next_page
        else:
            # Until `merge` advances the scan, this is the request that has returned `page`.
            request = self._scans.next_page(kind) if self._sweeps else None
            if request:
                self._deadlines.remove_unlisted(request, page)
            listed_entries = self._scans.merge(kind, page, self._load.now)
            next_page = self._scans.next_page(kind)
        for listed in listed_entries:
            entry = listed.entry
            # A dropped entry is stale, and is listed only until it is deleted.
            if entry.expires is not None and entry.key not in self._table.dropped_until:
                self._note_deadline(listed, entry.expires)
        types = {
            each.entry.task_type for each in listed_entries if each.entry.due <= self._load.now
        }
        return PageResult(
            next_page=next_page,
            unhandled_types=types - self._rules.handlers.keys(),
            next_deadline_in=self._deadlines.next_expiry_at - self._load.now,
        )

    def _note_deadline(self, listed: ListedEntry, deadline: float) -> None:
        """Track a deadline for the expiry thread or, if there is none, plan a poll after it."""
        if self._sweeps:
            self._deadlines.add(listed, deadline)
        elif deadline > self._load.now:  # a poll has to find the task late
            self._scans.ensure_poll_before(deadline + self._poll_max)

    def leave_to_later_poll(self, candidate: Candidate) -> bool:
        """Leave a batch to a later poll if it isn't due within `poll_max`. Return whether so.

        A recovered batch stays in the table instead, since its key doesn't show that it goes first.
        """
        is_due_after_next_poll = candidate.entry.due > self._load.now + self._poll_max
        is_left = is_due_after_next_poll and not candidate.is_recovered
        if is_left:
            self._scans.ensure_poll_before(candidate.entry.due)
        return is_left

    def take_entries_to_expire(
        self, next_deadlines: Mapping[str, float]
    ) -> tuple[list[ListedEntry], float]:
        """Return the batches to expire now, and the seconds until there may be more.

        Args:
            next_deadlines: for the batches of the last call that have been read, the next deadline
                in each, by the key of its entry. The others come again.
        """
        for key, deadline in next_deadlines.items():
            self._deadlines.set_next_deadline(key, deadline)
        if self._overdue.detect(self._deadlines.entries_in_turn(self._load.now)):
            self._remove_overdue()
        late_entries = self._deadlines.take_entries_to_expire(self._load.now)
        return late_entries, self._deadlines.next_expiry_at - self._load.now

    def backlog_found(self) -> None:
        """Record that a sweep has found an overdue backlog."""
        self._overdue.leave_out(is_single=True)
        self._remove_overdue()

    def _remove_overdue(self) -> None:
        """Forget the deadlines and the candidates that are now left to a catch-up."""
        self._deadlines.remove_overdue(self._overdue)
        for key, row in tuple(self._table.rows.items()):
            is_late = row.candidate.deadline <= self._load.now  # a read may have shown otherwise
            if is_late and not row.is_being_read and self._overdue.contains(row.candidate.entry):
                self._table.remove(key)

    def catch_up_until(self) -> float | None:
        """Return the last deadline that a catch-up has to cover; None if none is needed."""
        return self._overdue.until

    def caught_up(self, until: float) -> None:
        """Record that a catch-up has finished, and plan to list the batches that remain."""
        self._overdue.caught_up(until)
        self._scans.ensure_look_back_by(self._load.now)

    def entry_dropped(self, key: str) -> None:
        """Forget an index entry that has become stale."""
        self._table.drop(key, self._load.now)
        self._deadlines.remove(key)
