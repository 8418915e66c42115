"""The poll loop: asks the planner what is due, does it, and waits."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from attrs import define, field

from buquet.clock import LARGEST_CORRECTION
from buquet.core import keys
from buquet.errors import BuquetError
from buquet.ledger.ledger import Ledger
from buquet.worker.claim.claims import Claims
from buquet.worker.dispatcher import Dispatcher
from buquet.worker.handlers import HandlerRegistry
from buquet.worker.health import HealthFile
from buquet.worker.jobs import Wake
from buquet.worker.plan import planner
from buquet.worker.plan.roster import Roster
from buquet.worker.plan.scan import Kind, Scan

logger = logging.getLogger(__name__)

Spawn = Callable[[Callable[[], None]], None]
"""Runs a scan in the background."""


@define(eq=False, kw_only=True)
class Poller:
    """Fills the table of candidates, and makes sure that no result waits too long."""

    _worker_id: str
    _ledger: Ledger
    _dispatcher: Dispatcher
    _registry: HandlerRegistry
    _claims: Claims
    _health_file: HealthFile | None
    """Touched after each poll that the store has answered."""
    problems: dict[Kind, BuquetError] = field(factory=dict, init=False)
    """Why the last scan of a kind has failed, if it has."""
    _should_stop: Callable[[], bool] = field(default=bool, init=False)
    _revision: object = field(default=None, init=False)
    _unknown_types: set[str] = field(factory=set, init=False)

    def run(self, should_stop: Callable[[], bool], spawn: Spawn, *, burst: bool = False) -> None:
        """Follow the plan until told to stop or, in a burst, until nothing is left to do.

        Raises:
            BuquetError: in a burst, if the index can't be read, or a write keeps failing.
        """
        self._should_stop = should_stop
        self._read_roster()
        while not should_stop():
            plan = self.step(spawn)
            if burst and self._is_done():
                return
            self._dispatcher.timer.wait(
                max(plan.wake_at - self._ledger.now().timestamp(), 0.001),
                plan.watch_every,
                lambda: self._ledger.store.revision() != self._revision,
            )

    def step(self, spawn: Spawn = lambda scan: scan()) -> planner.Plan:
        """Do what the planner says, and return its plan."""
        state = self._dispatcher.state
        tend_in, flush_in = self._claims.limits.tend(), self._claims.flush_in()
        if not state.has_changed:  # once it has, it stays so until the next poll
            revision = self._ledger.store.revision()
            state.has_changed = None if revision is None else revision != self._revision
        with self._dispatcher.planning() as now:
            self._notice_changes(now)
            state.flush_at, state.opens_at = now + flush_in, min(state.opens_at, now + tend_in)
            self._registry.held_back |= dict.fromkeys(state.held_back(), now)
            plan = planner.plan(state, now)
        if plan.flush:
            self._claims.flush()
        for kind in plan.scans:
            if kind is Kind.POLL:
                self._revision = self._ledger.store.revision()
                state.has_changed = None if self._revision is None else False
                self._list(self._begin(kind))
            else:
                spawn(partial(self._list, self._begin(kind)))
        if plan.read_roster:
            self._read_roster()
        return plan

    def poll_once(self) -> None:
        """List all that is due, whatever the plan.

        Raises:
            StoreError: if the index can't be read.
        """
        with self._dispatcher.planning() as now:
            self._notice_changes(now)
            looks_back = self._dispatcher.state.scans.due_at(Kind.LOOK_BACK) <= now
        if looks_back:
            self._list(self._begin(Kind.LOOK_BACK))
        if not looks_back or self.problems:
            self._list(self._begin(Kind.POLL, whole=True))
        if Kind.POLL in self.problems:
            raise self.problems[Kind.POLL]

    def raise_problem(self) -> None:
        """Raise the error of a scan that has failed: tasks may be due that were not found."""
        for problem in tuple(self.problems.values()):
            raise problem

    def _notice_changes(self, now: float) -> None:
        """Start over if other types are served now, or the clock was set back."""
        state, served = self._dispatcher.state, self._registry.served()
        if now < state.scans.polled_at - LARGEST_CORRECTION.total_seconds():
            state.scans.polled_at, state.won = now - state.poll_max, (now, "", 0)
            state.scans.looked_back_at, state.roster_read = 0, (now, 0)
        paused = frozenset(self._registry.paused)
        if served - state.table.served or state.table.paused - paused:
            state.scans.looked_back_at = 0
        state.table.served, state.table.paused = served, paused

    def _is_done(self) -> bool:
        """Return whether a burst is over: a poll between two idle moments has found nothing."""
        state, is_idle = self._dispatcher.state, self._dispatcher.is_idle()
        if problem := self._claims.problem(only_hopeless=not is_idle):
            raise problem
        if not self._has_nothing_to_do():
            return False
        reads = state.reads
        self.poll_once()
        if state.reads != reads or not self._has_nothing_to_do():
            return False
        self.raise_problem()
        return True

    def _has_nothing_to_do(self) -> bool:
        if not self._dispatcher.is_idle() or self._claims.count_unwritten():
            return False
        with self._dispatcher.planning():
            state = self._dispatcher.state
            is_listing = state.scans.under_way.keys() - self.problems.keys()
            return self._dispatcher.is_idle() and not (is_listing or state.table.count_waiting())

    def _begin(self, kind: Kind, *, whole: bool = False) -> Scan:
        with self._dispatcher.planning() as now:
            return self._dispatcher.state.scans.begin(kind, now, whole=whole)

    def _list(self, scan: Scan) -> None:
        dispatcher, state = self._dispatcher, self._dispatcher.state
        try:
            while scan.after is not None and not (dispatcher.is_closed or self._should_stop()):
                page = self._ledger.store.list(keys.READY, after=scan.after, limit=scan.limit)
                with dispatcher.planning() as now:
                    types = state.scans.merge(scan, page, now)
                self._warn_of_unknown(types)
        except BuquetError as error:
            logger.warning("A poll failed; trying again: %s", error)
            with dispatcher.planning() as now:
                self.problems[scan.kind] = error
                state.scans.fail(scan, now)
        else:
            self._finish(scan)
        dispatcher.timer.wake()

    def _finish(self, scan: Scan) -> None:
        state = self._dispatcher.state
        if scan.kind is Kind.POLL:
            with self._dispatcher.planning() as now:
                fresh, probes = planner.to_probe(state, scan.begun)
                for candidate in fresh if probes else ():
                    state.table.line.join(candidate, now)
            any(map(self._claims.probe, probes))
        with self._dispatcher.planning() as now:
            self.problems.pop(scan.kind, None)
            state.scans.finish(scan, now)
            for each in scan.waiting:
                self._dispatcher.add_chore(Wake(each.entry.batch_id, listed=each))
        if self._health_file is not None:
            self._health_file.touch()

    def _read_roster(self) -> None:
        state = self._dispatcher.state
        state.roster_read = (self._ledger.now().timestamp(), state.reads)
        state.has_met_stranger = False
        try:
            live = self._ledger.workers.live(self._ledger.now(), but=self._worker_id)
        except BuquetError as error:
            logger.warning(
                "Could not list the other workers; keeping the last known list: %s", error
            )
            return
        self._registry.peers = live
        roster = Roster.of(self._worker_id, tuple(self._registry.handlers), live)
        with self._dispatcher.planning() as now:
            if roster != state.table.line.roster:
                state.table.line.roster = roster
                state.table.arrange(now)

    def _warn_of_unknown(self, types: set[str]) -> None:
        for task_type in sorted(types - {*self._registry.handlers, *self._unknown_types}):
            self._unknown_types.add(task_type)
            logger.warning(
                "Found tasks of type %r, for which this worker has no handler. Leaving them to "
                "other workers. To run them here, import the module that defines their handler.",
                task_type,
            )
