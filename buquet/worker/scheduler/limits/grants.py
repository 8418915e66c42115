"""A worker's slots and starts of shared limits, and the writes that take and return them.

A shared limit is one stored object. Writing it before and after each task would add two writes to
the task's three. So a worker reuses its slots, reserves several starts at once, and remembers which
keys have no room.

A slot is taken before the claim that uses it, and given back after the result. The worker's
heartbeat renews it in between. A start is a reserved time at which one task may begin under a
shared rate. Times are in epoch seconds.
"""

import math
from bisect import bisect_right, insort
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from attrs import evolve

from buquet.core.calls import type_of_kind
from buquet.core.slots import RATE_RESERVATION_SECONDS, LimitRecord
from buquet.handlers.limit import Limit
from buquet.worker.messages import (
    REREAD_PAUSE_SECONDS,
    LimitRequest,
    LimitWrite,
    MayStartVerdict,
    WaitReason,
)
from buquet.worker.scheduler.limits.grant import (
    RESERVED_START_VALID_SECONDS,
    SLOT_CONFIRM_SECONDS,
    Grant,
)
from buquet.worker.scheduler.roster import Roster
from buquet.worker.settings import Settings

REMOTE_IDLE_SLOT_SECONDS = 1.0
"""How long an unused slot is kept for the next task, on S3. If it were given back at once, each
task that comes alone would pay two writes for it."""

LOCAL_IDLE_SLOT_SECONDS = 0.1
"""How long an unused slot is kept for the next task, on SQLite."""

MAX_LIMIT_READS_PER_POLL = 100
"""How many limit keys without a free slot are read again per `poll_max`, at most, to see whether
they have room. Without a bound, the reads would grow with the number of keys that peers hold."""

MAX_STARTS = 1000
REQUESTS_PER_TASK = 4
"""About how many requests keep a task's thread busy, each taken to be as slow as a write."""

MAX_REMEMBERED_FULL_LIMITS = 200_000
"""How many limit keys with a used-up rate a worker remembers at most. It remembers them even if no
task waits, to save a read later."""


class LimitDemand(NamedTuple):
    """How much work a worker has under one limit key, which decides how much room it asks for."""

    tasks: int
    """How many tasks are known to be due."""
    startable_tasks: int
    """For how many of the due tasks a thread is free."""
    seconds: float
    """How long a task takes."""


class Grants:
    """A worker's slots and starts, by limit key, and the keys that it knows to have no room."""

    def __init__(self, settings: Settings, roster: Roster, *, is_remote: bool) -> None:
        self.lease_lapse_count = 0
        """How many times the worker's lease has lapsed before it was renewed."""
        self._worker_id = settings.id
        self.threads = settings.threads
        self._lease = settings.lease
        self._poll_max = settings.poll_max.total_seconds()
        self._roster = roster
        self._is_remote = is_remote
        self._idle_slot_seconds = REMOTE_IDLE_SLOT_SECONDS if is_remote else LOCAL_IDLE_SLOT_SECONDS
        self._grants: dict[str, Grant] = {}
        self._closed_keys: dict[str, MayStartVerdict] = {}
        self._purge_at = 0.0
        self._next_read_times: list[float] = []  # the times to read full keys again, sorted
        self._write_seconds = 0.0

    def __contains__(self, key: str) -> bool:
        return key in self._grants

    def knows(self, key: str) -> bool:
        """Return whether this worker has recently used a limit key, or found it without room."""
        return key in self._grants or key in self._closed_keys

    def verdict(
        self, key: str, now: float, ending_count: int = 0, read_count: int = 0
    ) -> MayStartVerdict:
        """Return whether a task may start under a limit key, and if not, why.

        It also may if the worker has no room yet, but can ask the store for some. The verdict then
        has neither a reason nor room.

        `ending_count` claims are about to free their slots. Other threads are reading `read_count`
        batches of the key, and each will need room for a task before this one gets any.
        """
        closed_verdict = self._closed_keys.get(key)
        if closed_verdict and now < closed_verdict.until:  # the key is known to have no room
            return closed_verdict
        grant = self._grants.get(key)
        if grant is None:  # an unread limit is assumed to have room
            return MayStartVerdict()
        reached_starts = bisect_right(grant.starts, now)
        starts = reached_starts - grant.count_stale_starts(now) if grant.spacing else math.inf
        room = max(min(grant.spare_slots(now, ending_count), starts), 0)
        requestable_room = 1 if grant.is_worth_a_request(now) else 0
        if room + requestable_room > read_count:  # the reads leave room for this task
            return MayStartVerdict(room=max(room - read_count, 0))
        # A task needs both a start and a slot, so a wait for the next start or request comes first.
        # If `slot_at` is infinite, it waits for one of this worker's tasks or requests to end.
        has_future_start = reached_starts < len(grant.starts)
        start_at = grant.starts[reached_starts] if has_future_start else grant.ask_for_starts_at
        slot_at = grant.ask_for_slots_at if grant.ask_for_slots_at > now else math.inf
        if start_at > now:
            return MayStartVerdict(WaitReason.SHARED_RATE, start_at)
        return MayStartVerdict(WaitReason.SHARED_CONCURRENCY, slot_at)

    def is_closed(self, key: str, now: float) -> bool:
        """Return whether a limit key is known to have no room for a while."""
        return self.verdict(key, now).is_long_wait

    def held(self) -> tuple[str, ...]:
        """Return the keys whose slots the next heartbeat renews."""
        return tuple(key for key, each in self._grants.items() if each.stored_slots is not None)

    # --- claims

    def track(self, key: str, now: float) -> None:
        """Start tracking the slots and starts of a limit key."""
        self._grants[key] = Grant(now, idle_since=now)

    def take(self, key: str, count: int, now: float) -> list[float]:
        """Use the slots and starts of `key` for `count` claims. Return the start times."""
        grant = self._grants[key]
        valid_starts = grant.starts[grant.count_stale_starts(now) :]
        grant.used_slots += count
        grant.starts = valid_starts[count:]
        return valid_starts[:count]

    def end(self, key: str, count: int, now: float, refund: Sequence[float] = ()) -> None:
        """Free the slots of `count` claims. `refund` holds any starts that went unused."""
        grant = self._grants[key]
        if grant.used_slots >= grant.slots:  # no slot was idle until now
            grant.idle_since = now
        grant.used_slots -= count
        grant.starts = sorted([*refund, *grant.starts])
        if refund:  # the key has room again
            self._closed_keys.pop(key, None)

    def note_start_used(self, key: str, start: float, now: float) -> None:
        """Record that a task has used the reserved time `start`.

        If the rate's next start is far off, remember that the key has no room until then. That
        saves reading the limit.
        """
        grant = self._grants[key]
        may_have_more_starts = grant.starts or grant.is_busy
        if may_have_more_starts or len(self._closed_keys) >= MAX_REMEMBERED_FULL_LIMITS:
            return
        ask_at = start + grant.spacing - RATE_RESERVATION_SECONDS
        self._close(key, WaitReason.SHARED_RATE, ask_at, now)

    def _close(self, key: str, reason: WaitReason, until: float, now: float) -> None:
        """Remember that a limit key has no room until a time, if that is more than moments away."""
        if until > now + RATE_RESERVATION_SECONDS:
            self._closed_keys[key] = MayStartVerdict(reason, until, is_long_wait=True)

    def lapse(self) -> None:
        """Stop using all slots, since others may have taken them while the lease had expired."""
        self.lease_lapse_count += 1
        for grant in self._grants.values():
            grant.slots = 0
            grant.is_stored_count_certain = False

    # --- requests: begin, then `decide` after each read, `note_write` after a write, and `finish`

    def begin_acquire(self, key: str, limit: Limit, now: float) -> bool:
        """Begin a request for slots or starts. Return False if it would gain nothing now."""
        grant = self._grants[key]
        grant.concurrency = limit.concurrency
        grant.spacing = limit.spacing
        if not grant.is_worth_a_request(now):
            return False
        grant.is_busy = True
        return True

    def begin_release(self, key: str) -> bool:
        """Begin to give back unused slots and starts. Return False if none are left."""
        grant = self._grants[key]
        if grant.starts and grant.spacing > RATE_RESERVATION_SECONDS:  # worth giving back
            grant.unused_start = grant.starts[-1]
        # Claims may have used them while the request waited.
        grant.is_busy = grant.has_unused_slots_or_starts
        grant.slots = min(grant.slots, grant.used_slots)
        grant.starts = []
        return grant.is_busy

    def is_short_of_slots(self, key: str, record: LimitRecord, task_count: int) -> bool:
        """Return whether `record` leaves this worker too few slots for further tasks."""
        grant = self._grants[key]
        concurrency = grant.concurrency or 0
        needed_slots = min(grant.used_slots + task_count, concurrency)
        return record.slots_allowed_for(self._worker_id, concurrency) < needed_slots

    def decide(
        self,
        request: LimitRequest,
        record: LimitRecord,
        demand: LimitDemand,
        chance: float,
        now: float,
    ) -> LimitWrite | None:
        """Decide which slots and starts of a stored limit to take or give back.

        Return the write that stores the change; None if nothing changes, or the worker must wait.
        In that case, note when to ask again. `chance` is a random fraction that spreads these times
        among the workers. A request without a limit gives back what is unused.
        """
        grant = self._grants[request.key]
        limit = request.limit
        if limit is None:
            return self._give_back(grant, record, now)
        allowed_slots = record.slots_allowed_for(self._worker_id, grant.concurrency or 0)
        grant.slots = min(grant.slots, allowed_slots)
        if grant.concurrency and allowed_slots <= grant.used_slots:  # no slot is free
            return self._wait_for_slot(request, record, chance, now)
        grant.slots_refused_since = math.inf
        next_start = record.last_start + grant.spacing
        if grant.lacks_starts(now) and next_start > now + RATE_RESERVATION_SECONDS:
            self._wait_for_start(request.key, record, chance, now)
            return None
        if not request.tasks:  # the request only checks for room
            return None
        slots = min(max(grant.used_slots + demand.startable_tasks, grant.slots), allowed_slots)
        starts = self._starts_to_reserve(grant, next_start, demand, slots, now)
        # The record already gives this worker all that it needs, so the read confirms its slots.
        if not starts and slots == grant.stored_slots and grant.is_stored_count_certain:
            grant.slots = slots
            grant.confirmed_at = grant.idle_since = now
            return None
        record = evolve(
            record,
            name=limit.name,
            value=request.value[:200],
            concurrency=limit.concurrency,
            rate=limit.rate,
            last_start=starts[-1] if starts else record.last_start,
        )
        return self._write(grant, record, slots or None, now, starts)

    def _wait_for_start(self, key: str, record: LimitRecord, chance: float, now: float) -> None:
        """Plan when to read a limit again whose next start is too far off to reserve."""
        grant = self._grants[key]
        next_start = record.last_start + grant.spacing
        # The random offset keeps workers from all asking at the same moment.
        ask_at = next_start - RATE_RESERVATION_SECONDS * (1 - chance * 0.75)
        if grant.starts:  # a lapsed start is about to be given back
            ask_at = min(ask_at, now + RATE_RESERVATION_SECONDS)
        if now < record.last_start + REREAD_PAUSE_SECONDS:  # that start may yet be given back
            ask_at = min(ask_at, now + REREAD_PAUSE_SECONDS)
        grant.ask_for_starts_at = ask_at
        self._close(key, WaitReason.SHARED_RATE, ask_at, now)

    def _wait_for_slot(
        self, request: LimitRequest, record: LimitRecord, chance: float, now: float
    ) -> LimitWrite | None:
        """Plan when to read a limit again that has no free slot. Return any write to make now."""
        grant = self._grants[request.key]
        read_times = self._next_read_times
        del read_times[: bisect_right(read_times, now)]
        grant.slots_refused_since = min(grant.slots_refused_since, now)
        # Too many full keys are waiting for a read, so this key's read goes behind theirs.
        if len(read_times) >= MAX_LIMIT_READS_PER_POLL and grant.stored_slots is None:
            polls_ahead = len(read_times) / MAX_LIMIT_READS_PER_POLL
            grant.ask_for_slots_at = now + polls_ahead * self._poll_max
            self._close(request.key, WaitReason.SHARED_CONCURRENCY, grant.ask_for_slots_at, now)
            insort(read_times, grant.ask_for_slots_at)
            return None
        # The pause grows with the wait. It stays short on SQLite, and for a worker that is in line.
        is_patient = self._is_remote and not grant.is_queued_for_slot
        max_pause = self._poll_max * (0.8 if is_patient else 0.1)
        pause = max((now - grant.slots_refused_since) / 2, self._idle_slot_seconds / 4)
        grant.ask_for_slots_at = now + min(pause, max_pause) * (1 - chance / 4)
        insort(read_times, grant.ask_for_slots_at)
        return self._queue_for_slot(request, record, now)

    def _queue_for_slot(
        self, request: LimitRequest, record: LimitRecord, now: float
    ) -> LimitWrite | None:
        """Return a write that puts this worker in line for a slot, or None if there is no need.

        That is needed after a long wait for a holder that can't run the waiting task itself.
        """
        grant = self._grants[request.key]
        holder = next((each.worker_id for each in record.holders if each.slots), None)
        is_overdue = now > grant.slots_refused_since + SLOT_CONFIRM_SECONDS
        if is_overdue and holder and grant.stored_slots is None:
            holder_record = self._roster.records.get(holder)
            if holder_record is None:
                self._roster.note_unknown_worker()
            elif type_of_kind(request.kind) not in holder_record.task_types:
                return self._write(grant, record, slots=0, now=now)
        return None

    def _starts_to_reserve(
        self, grant: Grant, next_start: float, demand: LimitDemand, slots: int, now: float
    ) -> list[float]:
        """Return the start times to reserve under a shared rate.

        It takes no more than the threads can use in time, since an unused start is wasted.
        """
        if not grant.lacks_starts(now):
            return []
        # On a slow store, the write may use up only a quarter of the first start's validity.
        earliest_start = now + max(self._write_seconds - RESERVED_START_VALID_SECONDS / 4, 0)
        startable_tasks = demand.startable_tasks
        threads = self.threads
        if grant.concurrency is not None:
            startable_tasks = min(startable_tasks, slots - grant.used_slots)
            threads = min(threads, slots)
        # Each round of its threads falls this much further behind the reserved times.
        round_seconds = demand.seconds + REQUESTS_PER_TASK * self._write_seconds
        lag_per_round = round_seconds - threads * grant.spacing
        usable_starts = min(demand.tasks, RATE_RESERVATION_SECONDS / grant.spacing, MAX_STARTS)
        if lag_per_round > 0:  # stop before the lag uses up half of a start's validity
            rounds = RESERVED_START_VALID_SECONDS / 2 // lag_per_round
            usable_starts = min(usable_starts, startable_tasks + threads * rounds)
        count = max(int(usable_starts), 1)
        return [max(next_start, earliest_start) + number * grant.spacing for number in range(count)]

    def _give_back(self, grant: Grant, record: LimitRecord, now: float) -> LimitWrite | None:
        """Return the write that gives back unused slots and starts; None if none is needed."""
        is_holder = any(each.worker_id == self._worker_id for each in record.holders)
        kept_slots = 0
        if is_holder:
            kept_slots = min(max(grant.used_slots, grant.slots), grant.stored_slots or 0)
        # A start can be given back only if no other worker has written the record since.
        if grant.unused_start and record.write == grant.write_id:
            record = evolve(record, last_start=grant.unused_start - grant.spacing)
        elif not is_holder:  # nor are there any slots to give back
            grant.stored_slots = None
            return None
        return self._write(grant, record, kept_slots or None, now)

    def _write(
        self,
        grant: Grant,
        record: LimitRecord,
        slots: int | None,
        now: float,
        starts: Sequence[float] = (),
    ) -> LimitWrite:
        """Return the write that gives this worker `slots` in a record; None removes the worker."""
        # Record the slots before the write. Every later heartbeat then renews them, and the lease
        # of any earlier heartbeat ends before `until`.
        if slots is not None:
            grant.stored_slots = max(slots, grant.stored_slots or 0)
        grant.is_stored_count_certain = False
        until = datetime.fromtimestamp(now, UTC) + self._lease
        record = record.with_holder(self._worker_id, slots, until)
        return LimitWrite(record, slots, starts, now, self.lease_lapse_count)

    def note_write(self, request: LimitRequest, write: LimitWrite, now: float) -> None:
        """Record the slots and starts that a write has gained."""
        grant = self._grants[request.key]
        grant.stored_slots = write.slots
        grant.write_id = write.record.write
        grant.is_stored_count_certain = write.lease_lapse_count == self.lease_lapse_count
        if write.starts:
            grant.starts = list(write.starts)
        # If the lease has lapsed during the write, peers may have taken its slots.
        if grant.is_stored_count_certain and request.tasks:
            grant.slots = write.slots or 0
            grant.confirmed_at = grant.idle_since = now
        self._write_seconds += (min(now - write.begun, 10) - self._write_seconds) / 2

    def finish(self, request: LimitRequest, pause: float, now: float) -> None:
        """End a request. After a failure, `pause` delays the next request for its key."""
        grant = self._grants[request.key]
        grant.is_busy = False
        grant.seen_at = now
        if request.limit is None:  # it was a request to give back
            grant.idle_since = now  # if it failed, the next try waits for another idle period
            grant.unused_start = 0.0
            if not (grant.used_slots or grant.slots):
                # Heartbeats stop renewing the key, so its slots lapse even if the write failed.
                grant.stored_slots = None
        elif pause:
            grant.ask_for_starts_at = now + pause  # this holds back requests for slots too

    # --- give back

    def release_idle_slots(self, now: float, *, at_once: bool) -> list[LimitRequest]:
        """Return the requests that give back unused slots and starts, and forget unused keys."""
        if now >= self._purge_at:  # once a minute, forget the keys whose wait is over
            verdicts = self._closed_keys.items()
            self._closed_keys = {key: verdict for key, verdict in verdicts if verdict.until > now}
            self._purge_at = now + 60
        requests = []
        for key, idle_at in self.release_times(now).items():
            grant = self._grants[key]
            if grant.has_unused_slots_or_starts and (at_once or idle_at <= now):
                grant.is_busy = True
                requests.append(LimitRequest(key))
            elif idle_at <= now:
                del self._grants[key]
        return requests

    def release_times(self, now: float) -> dict[str, float]:
        """Return, by limit key, when to give back its unused slots and starts.

        For a key that has none, the time is when to stop tracking the key.
        """
        # Slots for which this worker has no thread would keep peers idle.
        has_too_many = sum(each.slots for each in self._grants.values()) > self.threads
        kept_for = 0 if has_too_many and self._roster.peers else self._idle_slot_seconds
        times = {}
        for key, grant in self._grants.items():
            if grant.is_busy:
                continue
            is_in_line = grant.is_queued_for_slot and grant.is_stored_count_certain
            if grant.has_unused_slots_or_starts and not is_in_line:
                # Keep them for a moment, in case another task comes.
                last_start = grant.starts[-1] + RESERVED_START_VALID_SECONDS if grant.starts else 0
                times[key] = max(grant.idle_since + max(kept_for, self._write_seconds), last_start)
            elif grant.used_slots:  # tasks are still running under the key
                times[key] = math.inf
            elif not is_in_line and key in self._closed_keys and now < self._closed_keys[key].until:
                times[key] = now  # `_closed_keys` remembers its wait, so it needs no tracking
            else:  # keep tracking the key until a while after its next request is due
                last_need = max(
                    grant.seen_at,
                    grant.ask_for_slots_at,
                    grant.ask_for_starts_at,
                    *grant.starts[-1:],
                )
                margin = self._poll_max if grant.ask_for_slots_at else RATE_RESERVATION_SECONDS
                times[key] = last_need + margin
        return times
