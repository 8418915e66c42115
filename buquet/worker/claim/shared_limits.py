"""Takes slots and start times of shared limits from the store, and gives them back.

A slot is taken before the claim that uses it, and given back after the result. The worker's
heartbeat renews it in between.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator
from contextlib import contextmanager

from attrs import define, evolve, field

from buquet.client.limit import Limit, LimitKey
from buquet.core.slots import LimitRecord
from buquet.errors import BuquetError
from buquet.ledger.ledger import Ledger
from buquet.ledger.limit_records import SavedLimit
from buquet.worker.dispatcher import LOOK_AGAIN, Dispatcher
from buquet.worker.jobs import GiveBack, Lease
from buquet.worker.plan.grant import BLOCK, CONFIRM_EVERY, START_WITHIN, Demand, Grant

logger = logging.getLogger(__name__)

TRIES = 5
"""How many races a write of a limit may lose in a row."""

FRESH_FOR = 0.1
"""For how many seconds a limit is written without another read. A refused write costs more."""

KEPT_REMOTE, KEPT_LOCAL = 1.0, 0.1
"""For how many seconds an unused slot is kept for the next task, on S3 and on SQLite."""


@define(eq=False)
class _Account:
    """What a worker knows of the object of a limit."""

    key: str
    grant: Grant
    saved: SavedLimit | None = None
    """As a look has just found it."""
    seen_at: float = 0.0
    stored: int | None = None
    """How many slots it gives this worker, or may: 0 for a place in line, None for nothing."""
    is_certain: bool = True
    """False after a failed write or a lapsed lease. Only another write makes it certain."""
    write: str = ""
    """The id of this worker's last write."""
    refused_at: float = math.inf
    """Since when it has been refused slots."""


@define(eq=False)
class SharedLimits:
    """The shared limits of one worker. The dispatcher's lock guards their state."""

    _worker_id: str
    _ledger: Ledger
    _dispatcher: Dispatcher
    _lease: Lease
    _accounts: dict[str, _Account] = field(factory=dict, init=False)
    _write_takes: float = field(default=0.0, init=False)

    def held(self) -> tuple[str, ...]:
        """Return the keys whose slots the next heartbeat renews."""
        accounts = tuple(self._accounts.values())
        return tuple(each.key for each in accounts if each.stored is not None)

    def next_start_in(self) -> float:
        """Return in how many seconds a rate may let another task start."""
        with self._dispatcher.planning() as now:
            grants = self._dispatcher.state.grants.values()
            times = [moment for each in grants for moment in (each.starts_at, *each.starts)]
            return min((each - now for each in times if each > now), default=math.inf)

    def lapse(self) -> None:
        """Stop using all slots, since others may have taken them while the lease had expired."""
        with self._dispatcher.planning():
            self._lease.lapses += 1
            for account in self._accounts.values():
                account.grant.slots, account.is_certain = 0, False

    # --- take

    def look(self, key: str, limit: Limit, task_type: str) -> bool:
        """Return whether a limit may have room, so that a batch of it is worth reading.

        Raises:
            StoreError: if it can't be read.
        """
        with self._asking(key, limit) as account:
            if account is None:
                return self._dispatcher.has_room(key)
            saved, free = self._weigh(account, self._ledger.limits.read(key), 1)
            if self._is_refused(account, saved.record, free):
                self._join_line(account, saved, task_type)
                return False
            account.saved = saved
            return True

    def ask(self, wanted: LimitKey, kind: str, tasks: int) -> bool:
        """Get room for tasks if there is none. Return whether that took a request.

        Raises:
            StoreError: if the limit can't be read or written.
        """
        with self._asking(wanted.key, wanted.limit) as account:
            if account is None:
                return False
            demand = self._dispatcher.demand(wanted.key, kind, tasks, 4 * self._write_takes)
            saved = account.saved if self._now() < account.seen_at + FRESH_FOR else None
            for _ in self._ledger.tries(TRIES):
                saved = saved or self._ledger.limits.read(wanted.key)
                if self._try_to_take(account, saved, wanted, demand):
                    break
                saved = None
            else:
                account.grant.starts_at = self._now() + BLOCK * self._ledger.chance.random()
            account.saved = None
            return True

    @contextmanager
    def _asking(self, key: str, limit: Limit) -> Iterator[_Account | None]:
        """Be the only thread at a limit's object. Give None if a request is of no use now."""
        with self._dispatcher.planning() as now:
            grant = Grant(limit.concurrency, limit.spacing, idle_since=now)
            account = self._accounts.setdefault(key, _Account(key, grant))
            grant = self._dispatcher.state.grants[key] = account.grant
            if asks := grant.may_ask(now):
                grant.is_busy = True
        if not asks:
            yield None
            return
        try:
            yield account
        except BuquetError:
            grant.starts_at = self._now() + LOOK_AGAIN
            raise
        finally:
            self._leave(account)

    def _leave(self, account: _Account) -> None:
        with self._dispatcher.planning() as now:
            account.grant.is_busy, account.seen_at = False, now
        self._dispatcher.timer.wake()

    def _weigh(self, account: _Account, saved: SavedLimit, more: int) -> tuple[SavedLimit, int]:
        """Return how many slots this worker may hold, and the limit without dead holders."""
        concurrency, record = account.grant.concurrency or 0, saved.record
        if record.slots_for(self._worker_id, concurrency) < min(
            account.grant.used + more, concurrency
        ):
            record = self._ledger.limits.without_lapsed(account.key, record, self._ledger.now())
        return evolve(saved, record=record), record.slots_for(self._worker_id, concurrency)

    def _is_refused(self, account: _Account, record: LimitRecord, free: int) -> bool:
        """Return whether a limit has nothing to give, and if so decide when to ask again."""
        grant, chance = account.grant, self._ledger.chance.random()
        with self._dispatcher.planning() as now:
            grant.slots = min(grant.slots, free)
            if grant.concurrency and free <= grant.used:
                account.refused_at = min(account.refused_at, now)
                is_soon = account.stored == 0 or self._ledger.store.shares_commits
                longest = self._dispatcher.state.poll_max * (0.1 if is_soon else 0.8)
                pause = max((now - account.refused_at) / 2, self._kept_for / 4)
                grant.slots_at = now + min(pause, longest) * (1 - chance / 4)
                return True
            account.refused_at = math.inf
            next_start = record.last_start + grant.spacing
            if grant.lacks_starts(now) and next_start > now + BLOCK:
                grant.starts_at = next_start - BLOCK * (1 - chance * 0.75)  # spread, so few race
                if now < record.last_start + LOOK_AGAIN:  # that start may yet be given back
                    grant.starts_at = min(grant.starts_at, now + LOOK_AGAIN)
                return True
            return False

    def _join_line(self, account: _Account, saved: SavedLimit, task_type: str) -> None:
        """Ask holders to pass on a slot, if they would never run this type themselves."""
        holder = next((each for each in saved.record.holders if each.slots), None)
        if holder and account.stored is None and self._now() > account.refused_at + CONFIRM_EVERY:
            record = self._ledger.workers.read(holder.worker_id)
            if record and task_type not in record.task_types:
                self._write(account, saved, saved.record, 0)

    def _try_to_take(
        self, account: _Account, saved: SavedLimit, wanted: LimitKey, demand: Demand
    ) -> bool:
        """Take what a limit has to give. Return False after a lost race."""
        grant, lapses, more = account.grant, self._lease.lapses, min(demand.tasks, demand.free)
        saved, free = self._weigh(account, saved, more)
        if self._is_refused(account, saved.record, free):
            return True
        with self._dispatcher.planning() as now:
            slots, starts = min(max(grant.used + more, grant.slots), free), []
            if grant.lacks_starts(now):
                # On a slow store, a start must not lapse before the write returns.
                soonest = now + max(self._write_takes - START_WITHIN / 4, 0)
                first = max(saved.record.last_start + grant.spacing, soonest)
                starts = grant.block(first, demand, slots)
        if starts or slots != account.stored or not account.is_certain:
            record = evolve(
                saved.record,
                name=wanted.limit.name,
                value=wanted.value[:200],
                concurrency=wanted.limit.concurrency,
                rate=wanted.limit.rate,
                last_start=starts[-1] if starts else saved.record.last_start,
            )
            if not self._write(account, saved, record, slots or None):
                return False
        with self._dispatcher.planning() as now:
            grant.starts = starts or grant.starts
            if lapses == self._lease.lapses:
                grant.slots, grant.confirmed_at, grant.idle_since = slots, now, now
        return True

    def _write(
        self, account: _Account, old: SavedLimit, new: LimitRecord, slots: int | None
    ) -> bool:
        """Write a limit with this worker's slots in it. Return False after a lost race."""
        # Before the time is read: each heartbeat either names the key, or ends before `until`.
        account.stored = account.stored if slots is None else max(slots, account.stored or 0)
        account.is_certain, lapses, begun = False, self._lease.lapses, self._ledger.now()
        new = new.with_holder(self._worker_id, slots, until=begun + self._lease.span)
        new = evolve(new, write=self._ledger.digits(12))
        if self._ledger.limits.write(account.key, old, new).record is not new:
            return False
        with self._dispatcher.planning() as now:
            account.stored, account.write = slots, new.write
            account.is_certain = lapses == self._lease.lapses
            self._write_takes += (min(now - begun.timestamp(), 10) - self._write_takes) / 2
        return True

    # --- give back

    def tend(self) -> float:
        """Have what is unused given back. Return in how many seconds there is more to do."""
        if not self._accounts:
            return math.inf
        with self._dispatcher.planning() as now:
            state, next_at = self._dispatcher.state, math.inf
            # Slots for which it has no thread would keep peers idle.
            slots = sum(each.slots for each in state.grants.values())
            kept_for = (
                0 if slots > state.threads and state.table.line.roster.peers else self._kept_for
            )
            for key, account in tuple(self._accounts.items()):
                grant = account.grant
                if grant.starts_at > now and account.stored is None and not grant.starts:
                    next_at = min(next_at, grant.starts_at)  # thousands may wait for a slow rate
                    continue
                due = self._unused_at(account, kept_for)
                next_at = min(next_at, grant.opens_at(now), due if due > now else math.inf)
                if due <= now and self._has_surplus(account):
                    grant.is_busy = True
                    self._dispatcher.add_chore(GiveBack(key))
                elif due <= now:
                    del self._accounts[key], state.grants[key]
            return next_at - now

    def _has_surplus(self, account: _Account) -> bool:
        grant = account.grant
        has_slots = account.stored == 0 or (account.stored or 0) > grant.used
        return has_slots or (bool(grant.starts) and grant.spacing > BLOCK)

    def _unused_at(self, account: _Account, kept_for: float) -> float:
        """Return when to give back a surplus, or without one, when to forget a limit."""
        grant = account.grant
        is_in_line = account.stored == 0 and account.is_certain
        if grant.is_busy:
            return math.inf
        if self._has_surplus(account) and not is_in_line:
            last_start = grant.starts[-1] + START_WITHIN if grant.starts else 0
            return max(grant.idle_since + max(kept_for, self._write_takes), last_start)
        last_need = max(account.seen_at, grant.slots_at, grant.starts_at, *grant.starts[-1:])
        kept_for = self._dispatcher.state.poll_max if grant.slots_at else BLOCK
        return math.inf if grant.used else last_need + kept_for

    def give_back(self, key: str) -> None:
        """Give back the slots that no claim uses, and an unused start of a slow rate."""
        account = self._accounts[key]
        grant = account.grant
        with self._dispatcher.planning():
            has_surplus, starts = self._has_surplus(account), grant.starts
            kept = min(grant.used, account.stored or 0)
            grant.slots, grant.starts = min(grant.slots, kept), []
        try:
            for _ in self._ledger.tries(TRIES if has_surplus else 0):
                saved = self._ledger.limits.read(key)
                record = saved.record
                if starts and grant.spacing > BLOCK and record.write == account.write:
                    record = evolve(record, last_start=starts[-1] - grant.spacing)
                is_holder = any(each.worker_id == self._worker_id for each in record.holders)
                if not is_holder and record is saved.record:
                    kept = 0
                    break
                if self._write(account, saved, record, kept or None):
                    break
        except BuquetError as error:
            logger.warning("Could not give back unused slots of a limit: %s", error)
        finally:
            if not kept:  # no heartbeat names it any more, so it lapses even if the write failed
                account.stored = None
            grant.idle_since = self._now()
            self._leave(account)

    def close(self, *, until: float) -> None:
        """Give back all that is unused, up to a time in monotonic seconds."""
        for key, account in tuple(self._accounts.items()):
            with self._dispatcher.planning():
                if account.grant.is_busy or self._ledger.store.clock.monotonic() >= until:
                    continue
                account.grant.is_busy = True
            self.give_back(key)

    @property
    def _kept_for(self) -> float:
        return KEPT_LOCAL if self._ledger.store.shares_commits else KEPT_REMOTE

    def _now(self) -> float:
        return self._ledger.now().timestamp()
